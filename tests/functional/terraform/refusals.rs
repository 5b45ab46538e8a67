//! Tests the provider's error messages when it is authenticated with an API key at the cluster's API address.

use std::path::Path;

use anyhow::{Result, ensure};
use hearth_tests::Platform;

use super::tofu::{Tofu, expect_failure};

pub(super) fn check_error_messages(platform: &Platform, mirror: &Path) -> Result<()> {
    let api_key = &platform.create_key("iam key create terraform --role operator --on project/shop")?;
    let main = super::read_configuration("refused/main.tf")?;
    let tofu = Tofu::init(platform, mirror, "refused", &[("main.tf", main.as_str())])?;
    let apply = || {
        tofu.command("apply -auto-approve")
            .env("HEARTH_URL", "https://127.0.0.1:8440")
            .env("HEARTH_CA_FILE", platform.data().join("pki/ca.crt"))
            .env("HEARTH_PROJECT", "shop")
    };

    // With a URL, the API key may be neither missing nor empty.
    apply()
        .expect_failure()?
        .expect_text(&["`url` needs `api_key`"])?;
    apply()
        .env("HEARTH_API_KEY", "")
        .expect_failure()?
        .expect_text(&["is empty"])?;
    check_cli_reads_same_variables(platform, api_key)?;

    // Every resource of the configuration is refused with its reason, and none enters the state.
    let output = expect_failure(apply().env("HEARTH_API_KEY", api_key))?;
    output.expect_text(&[
        "spread may fail",
        "it already exists; import it",
        "nothing was uploaded",
        "is not HTTPS; set `sha256`",
        "you may not do `vmc.quota.set`",
        "Hint: an administrator can grant you the role",
    ])?;
    let state = tofu.json("show -json")?;
    ensure!(state["values"]["root_module"]["resources"].is_null(), "{state}");

    // An empty list of security groups is valid, but draws a warning.
    tofu.write(
        "open.tf",
        "resource \"hearth_vm\" \"open\" {\nname = \"open\"\nsecurity_groups = []\n}\n",
    )?;
    tofu.command("validate")
        .ok()?
        .expect_text(&["An empty list does not deny access"])?;
    Ok(())
}

/// Checks that the CLI honours the provider's environment variables, which override the saved administrator
/// context.
fn check_cli_reads_same_variables(platform: &Platform, api_key: &str) -> Result<()> {
    let url = "https://127.0.0.1:8440";
    let raise_quota = "quota set --project shop --vms 99";
    let with_url = |command: hearth_tests::Cmd| {
        command
            .env("HEARTH_URL", url)
            .env("HEARTH_CA_FILE", platform.data().join("pki/ca.crt"))
    };

    // The key is only an operator's, so it may not raise the quota. The refusal proves that the CLI has used
    // the key instead of the administrator's session, with or without a URL.
    for command in [
        platform.hearth(raise_quota),
        with_url(platform.hearth(raise_quota)),
    ] {
        command
            .env("HEARTH_API_KEY", api_key)
            .expect_failure()?
            .expect_text(&["vmc.quota.set"])?;
    }

    // A missing or empty key must not fall back to the saved session.
    with_url(platform.hearth(raise_quota))
        .expect_failure()?
        .expect_text(&["needs HEARTH_API_KEY"])?;
    platform
        .hearth(raise_quota)
        .env("HEARTH_API_KEY", "")
        .expect_failure()?
        .expect_text(&["is empty"])?;

    // This command authenticates as the node's operator. It refuses to run rather than ignore the key.
    platform
        .hearth("db delete orders")
        .env("HEARTH_API_KEY", api_key)
        .expect_failure()?
        .expect_text(&["would ignore"])?;

    // The variables suffice without any saved context, and a line break after the key is ignored.
    for list in ["vm list --project shop", "dns zone list --project shop"] {
        with_url(platform.hearth_as("no-context", list))
            .env("HEARTH_API_KEY", format!("{api_key}\r\n"))
            .ok()?;
    }
    Ok(())
}
