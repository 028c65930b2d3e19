//! Reads the text files that users write, writes files that must survive a power failure, and locks and removes
//! directories. All functions block.

pub mod durable;
pub mod formats;
pub mod json_lines;
pub mod lock;
pub mod temp;
pub mod text;
pub mod tree;
