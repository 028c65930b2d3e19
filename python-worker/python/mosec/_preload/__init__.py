"""`preload`: a template process loads the code of a stage once, and forks its workers. `template` has the steps."""
