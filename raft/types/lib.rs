//! The types that Raft shares with `kontiki-base` and `kontiki-pki`. They have a crate of their own, so that a change in Raft
//! doesn't recompile those two and all above them.
//!
//! This crate is internal and promises nothing. Programs use `kontiki-raft`.

pub mod member;
pub mod trace;
