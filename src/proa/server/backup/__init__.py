"""Back up and restore everything that a server needs: database, repository and online keys."""
