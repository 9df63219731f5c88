"""The CPU time of a message on each path, as a ratio to the plain path: `just path-cost`."""
