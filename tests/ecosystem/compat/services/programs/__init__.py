"""A service in a package, which can be started in many ways."""
