//! The test driver.

fn main() {}
