//! Tests `hearth db get`, `put`, `scan`, `delete` and `import`, both as the cluster operator, who connects to
//! the stores directly, and as a tenant, who has only a token.

use anyhow::{Result, ensure};
use hearth_tests::{Cmd, Platform, wait};
use serde_json::json;

/// Requires that the user `olga` has the operator role in the project of the database `shop`.
pub(super) fn with_the_cli(platform: &Platform) -> Result<()> {
    let operator = |words: &str| platform.hearth(words);
    let tenant = |words: &str| {
        let elsewhere = platform.sandbox().path().join("no-cluster");
        platform
            .hearth_as("olga", words)
            .env("HEARTH_DATA_DIR", elsewhere)
    };
    for mode in ["raw", "txn"] {
        round_trip(&operator, &tenant, mode)?;
        round_trip(&tenant, &operator, mode)?;
    }
    tenant("db get DEFAULT k").refused()?.says(&["not found"])?;
    operator("db put iam k v")
        .refused()?
        .says(&["belongs to Hearth"])?;
    // If a script omits the key, the command must not delete the whole database.
    operator("db delete shop --mode txn").refused()?;
    operator("db delete-key shop").refused()?;
    import(platform)?;

    operator("db set shop --quota-bytes 1 --gc-life-time 3h").ok()?;
    ensure!(tenant("-o json db show shop").ok()?.json()?["gc_life_time_s"] == 10_800);
    wait::until_ok("the database is full", 60, || {
        let refused = tenant("db put shop more 1").refused()?;
        ensure!(refused.code == Some(9), "{refused}");
        refused.says(&["is full"]).map(drop)
    })?;
    operator("db set shop --quota-bytes none --gc-life-time default")
        .ok()
        .map(drop)
}

fn round_trip(writer: &dyn Fn(&str) -> Cmd, reader: &dyn Fn(&str) -> Cmd, mode: &str) -> Result<()> {
    let write = |words: &str| writer(&format!("db {words} --mode {mode}"));
    let read = |words: &str| reader(&format!("db {words} --mode {mode}"));
    write("put shop c1").stdin("two\nlines").ok()?;
    write("put shop 63ff 00ff --hex").ok()?;
    ensure!(read("get shop c1").ok()?.stdout == "two\nlines");
    let all = read("scan shop --prefix c -o json").ok()?.json()?;
    let expected =
        json!([{ "key": "c1", "value": "two\nlines" }, { "key_hex": "63ff", "value_hex": "00ff" }]);
    ensure!(all == expected, "{all}");
    read("scan shop --prefix c --limit 1")
        .ok()?
        .says(&["two\\nlines", "more keys follow"])?;
    write("delete shop c1").ok()?;
    write("delete-key shop 63ff --hex").ok()?;
    read("get shop c1").refused()?.says(&["no such key"])?;
    ensure!(read("scan shop --prefix c -o json").ok()?.json()? == json!([]));
    Ok(())
}

fn import(platform: &Platform) -> Result<()> {
    const IMPORT: &str = "db import shop --from 127.0.0.1:2390 --mode txn --prefix vol";
    platform.hearth("db put DEFAULT vol1 first --mode txn").ok()?;
    ensure!(platform.json(IMPORT)?["written"] == 1);
    platform.hearth("db put DEFAULT vol1 second --mode txn").ok()?;
    platform.hearth(IMPORT).refused()?.says(&["`vol1`", "--sync"])?;
    platform.hearth(IMPORT).arg("--sync").ok()?;
    ensure!(platform.hearth("db get shop vol1 --mode txn").ok()?.stdout == "second");
    let wrong_port = platform.hearth("db import shop --from 127.0.0.1:2390 --mode raw --prefix vol");
    wrong_port
        .refused()?
        .says(&["cannot read the source", "2391"])
        .map(drop)
}
