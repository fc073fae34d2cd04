"""Generated stubs that show the client's operations to editors as plain methods. They are not used at runtime."""
