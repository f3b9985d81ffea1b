"""What the primary worker does to start, serve and stop the node of its directory."""
