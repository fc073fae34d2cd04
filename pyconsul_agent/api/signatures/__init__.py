"""The operations of the client as plain methods: generated stubs that editors read. Nothing of it runs."""
