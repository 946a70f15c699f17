//! Helpers that the tests of several crates share. This crate is not published, and no program links it.

pub mod corpus;
pub mod large_pages;
pub mod random;
pub mod scale;
pub mod tier;
