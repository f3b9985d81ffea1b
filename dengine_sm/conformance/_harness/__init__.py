"""What every check works with: the subject under test, its replicas, and the findings."""
