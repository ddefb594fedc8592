"""Software that Debian lacks: the files that recipes name, and Kubernetes."""
