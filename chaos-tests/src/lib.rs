//! The harness for tests with stock Linux guests. Nothing here ships to users.

pub mod nested;
