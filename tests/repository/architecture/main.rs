//! Checks the structure of the source code: the crates, the modules inside them, and the hot path.

mod crates;
mod document;
mod modules;
mod source;
mod systems;
mod workspace;
