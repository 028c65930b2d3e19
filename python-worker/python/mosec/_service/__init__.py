"""The parts of `Server`: its routes, their OpenAPI document, its daemons, and the set-up of its process."""
