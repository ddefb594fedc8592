"""Tours, and the simulated services that they and the tests need."""
