"""What a node holds of a `Machine`: its state machine, and the loop that commits its calls."""
