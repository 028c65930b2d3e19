//! Adds the likely fix to the problems of a manifest.

pub(crate) mod advice;
pub(crate) mod nearest;
pub(crate) mod unknown_keys;
