//! Tests that need several of the crates below this one.

mod added_rule_tests;
mod conversion_tests;
mod custom_tests;
mod format_tests;
mod kind_growth_tests;
mod kind_tests;
mod managed_growth_tests;
mod managed_tests;
mod meta_tests;
mod patch_tests;
