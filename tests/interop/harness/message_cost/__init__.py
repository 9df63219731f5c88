"""Counts the allocations and copied bytes of one message from socket to socket: `just message-cost`."""
