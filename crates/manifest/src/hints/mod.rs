//! Adds the likely fix to the problems of a manifest, and to the unknown arguments of a script.

pub(crate) mod advice;
pub(crate) mod guesses;
pub(crate) mod nearest;
pub(crate) mod unknown_keys;
