//! Checks the structure of the source code: the crates, the modules inside them, their names, and the hot path.

mod crates;
mod document;
mod modules;
mod names;
mod source;
mod systems;
mod workspace;
