"""The machines that only tours and tests need: clusters, rented servers and bare metal."""
