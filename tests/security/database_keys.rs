//! Tests `hearth db get`, `put`, `scan`, `delete` and `import`, both as the cluster operator, who connects to
//! the stores directly, and as a tenant, who has only a token.

use anyhow::{Result, ensure};
use hearth_tests::{Cmd, Platform, exit_code, wait};
use serde_json::json;

/// Requires that the user `olga` has the operator role in the project of the database `shop`.
pub(super) fn check_key_commands(platform: &Platform) -> Result<()> {
    let operator = |words: &str| platform.hearth(words);
    let tenant = |words: &str| {
        // Without the node's data directory, the CLI cannot act as the cluster operator.
        let missing_data_dir = platform.sandbox().path().join("no-cluster");
        platform
            .hearth_as("olga", words)
            .env("HEARTH_DATA_DIR", missing_data_dir)
    };

    // What either one writes, the other reads, in both key spaces.
    for mode in ["raw", "txn"] {
        check_round_trip(&operator, &tenant, mode)?;
        check_round_trip(&tenant, &operator, mode)?;
    }

    // `DEFAULT` is not in the tenant's project. `iam` is a system database, which even the operator cannot
    // write.
    tenant("db get DEFAULT k")
        .expect_failure()?
        .expect_text(&["not found"])?;
    operator("db put iam k v")
        .expect_failure()?
        .expect_text(&["belongs to Hearth"])?;
    // If a script omits the key, the command must not delete the whole database.
    operator("db delete shop --mode txn").expect_failure()?;
    operator("db delete-key shop").expect_failure()?;
    check_import(platform)?;

    // The tenant sees the operator's settings, and a quota of one byte soon stops its writes.
    operator("db set shop --quota-bytes 1 --gc-life-time 3h").ok()?;
    let database = tenant("-o json db show shop").ok()?.json()?;
    ensure!(database["gc_life_time_s"] == 3 * 3600);
    wait::until_ok("the database is full", 60, || {
        let output = tenant("db put shop more 1").expect_failure()?;
        ensure!(output.code == Some(exit_code::RESOURCE_EXHAUSTED), "{output}");
        output.expect_text(&["is full"]).map(drop)
    })?;
    operator("db set shop --quota-bytes none --gc-life-time default")
        .ok()
        .map(drop)
}

fn check_round_trip(writer: &dyn Fn(&str) -> Cmd, reader: &dyn Fn(&str) -> Cmd, mode: &str) -> Result<()> {
    let write = |words: &str| writer(&format!("db {words} --mode {mode}"));
    let read = |words: &str| reader(&format!("db {words} --mode {mode}"));

    // One text entry and one binary entry. Both keys start with `c`, which is 0x63.
    write("put shop c1").stdin("two\nlines").ok()?;
    write("put shop 63ff 00ff --hex").ok()?;
    ensure!(read("get shop c1").ok()?.stdout == "two\nlines");
    let entries = read("scan shop --prefix c -o json").ok()?.json()?;
    let expected =
        json!([{ "key": "c1", "value": "two\nlines" }, { "key_hex": "63ff", "value_hex": "00ff" }]);
    ensure!(entries == expected, "{entries}");
    read("scan shop --prefix c --limit 1")
        .ok()?
        .expect_text(&["two\\nlines", "more keys follow"])?;

    write("delete shop c1").ok()?;
    write("delete-key shop 63ff --hex").ok()?;
    read("get shop c1")
        .expect_failure()?
        .expect_text(&["no such key"])?;
    ensure!(read("scan shop --prefix c -o json").ok()?.json()? == json!([]));
    Ok(())
}

/// Imports keys from the cluster's own `DEFAULT` database, which it serves to TiKV API V1 clients: on port
/// 2390 for transactional keys, and on port 2391 for raw keys.
fn check_import(platform: &Platform) -> Result<()> {
    const IMPORT: &str = "db import shop --from 127.0.0.1:2390 --mode txn --prefix vol";
    platform.hearth("db put DEFAULT vol1 first --mode txn").ok()?;
    ensure!(platform.json(IMPORT)?["written"] == 1);

    // A key that differs from its source is overwritten only with `--sync`.
    platform.hearth("db put DEFAULT vol1 second --mode txn").ok()?;
    platform
        .hearth(IMPORT)
        .expect_failure()?
        .expect_text(&["`vol1`", "--sync"])?;
    platform.hearth(IMPORT).arg("--sync").ok()?;
    ensure!(platform.hearth("db get shop vol1 --mode txn").ok()?.stdout == "second");

    let wrong_port = platform.hearth("db import shop --from 127.0.0.1:2390 --mode raw --prefix vol");
    wrong_port
        .expect_failure()?
        .expect_text(&["cannot read the source", "2391"])
        .map(drop)
}
