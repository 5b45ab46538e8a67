//! etcd's own test suites against `hearthd etcd`; `tests/compat/etcd/differences.txt` lists the exceptions.
//!
//! Covers: chainfire-server, chainfire-member, chainfire-core, hearthd::etcd

use anyhow::Result;
use hearth_tests::{Cmd, program, root};

fn run_suite(suite: &str) -> Result<()> {
    if test_env::requires_full("etcd's own test suite") {
        return Ok(());
    }
    let runner = Cmd::new(root().join("tests/compat/etcd/suite.py"));
    let output = runner.arg(suite).arg(program("hearthd")?).timeout_s(3_600).ok()?;
    println!("{}", output.stdout);
    Ok(())
}

#[test]
fn common() -> Result<()> {
    run_suite("common")
}

#[test]
fn e2e() -> Result<()> {
    run_suite("e2e")
}
