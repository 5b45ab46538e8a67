//! Tests the CLI commands for OAuth clients and application permissions. Requires the user `olga`.

use anyhow::{Result, ensure};
use hearth_tests::Platform;
use serde_json::json;

pub(super) fn check_client_settings(platform: &Platform) -> Result<()> {
    let run = |words: &str| platform.hearth(&format!("iam {words}"));
    run("group set staff user/olga").ok()?;
    run("client create wiki --redirect-uri http://wiki.lan/cb --allowed-group staff --require-mfa").ok()?;
    run("client show wiki").ok()?.expect_text(&["RS256", "staff"])?;
    let updated =
        platform.json("iam client update wiki --require-mfa=false --first-party --clear allowed-groups")?;
    let settings = &updated["settings"];
    ensure!(settings["require_mfa"] == false, "{updated}");
    ensure!(settings["first_party"] == true, "{updated}");
    ensure!(settings["allowed_groups"] == json!([]), "{updated}");
    run("client update wiki")
        .expect_failure()?
        .expect_text(&["nothing to change"])?;

    run("client-scope create orders:read --audience orders --claim tenant=text:blue --required-role staff")
        .ok()?;
    run("client update wiki --optional-scope orders:read --allow-wildcard-redirects --redirect-uri http://wiki.lan/*")
        .ok()?
        .expect_text(&["orders:read", "http://wiki.lan/*"])?;
    run("client-scope list")
        .ok()?
        .expect_text(&["orders:read", "staff"])?;
    run("client-scope delete orders:read")
        .expect_failure()?
        .expect_text(&["wiki"])?;
    run("client delete wiki").ok()?;
    run("client-scope delete orders:read").ok()?;
    Ok(())
}

pub(super) fn check_permissions(platform: &Platform) -> Result<()> {
    let run = |words: &str| platform.hearth(&format!("iam {words}"));
    run("application set wiki page.read page.edit --on project/default --resource page/home,status=draft")
        .ok()?;
    run("application show wiki")
        .ok()?
        .expect_text(&["wiki.page.edit", "page/home,status=draft"])?;
    run("role create wiki-reader wiki.page.read").ok()?;
    run("binding create user/olga wiki-reader --on project/default").ok()?;
    run("explain wiki.page.read --subject user/olga --on project/default")
        .ok()?
        .expect_text(&["allowed", "binding/"])?;
    run("application delete wiki")
        .expect_failure()?
        .expect_text(&["wiki-reader"])?;
    Ok(())
}
