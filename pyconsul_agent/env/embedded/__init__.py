"""What code inside another Python program needs: a loop in a thread, forks, loopback addresses, faults."""
