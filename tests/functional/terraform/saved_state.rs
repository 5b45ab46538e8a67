//! Tests that state saved by a released provider works unchanged with the current one.
//!
//! Covers: sdk/, terraform/

use std::fs;
use std::path::Path;

use anyhow::Result;
use hearth_tests::{Cmd, Platform, root};

use super::tofu::{self, Tofu};

/// The Git commit of the release to test. The release before it, 9542c81, has no provider.
const RELEASE: &str = "2da93797";

#[test]
fn the_state_of_a_released_provider_keeps_working() -> Result<()> {
    if test_env::requires_full("the state of a released Terraform provider") {
        return Ok(());
    }
    let Some(mirror) = tofu::install()? else {
        return Ok(());
    };

    // Build the released provider from the Git history.
    let sources = Path::new(env!("CARGO_TARGET_TMPDIR")).join("released-provider");
    fs::create_dir_all(&sources)?;
    let git = |words| Cmd::new("git").dir(&root()).words(words);
    let has_release_commit = git("cat-file -e").arg(RELEASE).ok().is_ok();
    if !has_release_commit {
        test_env::unsupported("the released Terraform provider is built from the Git history");
        return Ok(());
    }
    git("archive -o")
        .arg(sources.join("all.tar"))
        .arg(RELEASE)
        .words("terraform Cargo.toml tests/compat/terraform")
        .ok()?;
    Cmd::new("tar").words("xf all.tar").dir(&sources).ok()?;
    let released_mirror = sources.join("mirror");
    Cmd::new(sources.join("terraform/install.sh"))
        .arg(&released_mirror)
        .timeout_s(1100)
        .ok()?;

    Platform::light_scenario(&[], |platform| {
        platform.up("--nodes 1 --no-first-vm")?;
        platform.hearth("iam user create ada --no-password").ok()?;
        let main = fs::read_to_string(sources.join("tests/compat/terraform/main.tf"))?;
        let files = [
            ("main.tf", main.as_str()),
            ("images.auto.tfvars.json", &super::image_variables(platform)?),
        ];
        let old = Tofu::init(platform, &released_mirror, "old", &files)?;
        old.converge()?;

        // Each provider must plan no change with the state that the other has saved.
        let new = Tofu::init(platform, &mirror, "new", &files)?;
        let copy_state_and_plan = |from: &Tofu<'_>, to: &Tofu<'_>| {
            fs::copy(
                from.directory.join("terraform.tfstate"),
                to.directory.join("terraform.tfstate"),
            )?;
            to.command("plan -detailed-exitcode").ok()
        };
        copy_state_and_plan(&old, &new)?;

        // The current provider updates the resources in place. The released one must accept the result.
        for tofu in [&old, &new] {
            tofu.write("changed.auto.tfvars", "changed = true")?;
        }
        let actions = new.converge()?;
        anyhow::ensure!(actions.values().all(|action| action == "update"), "{actions:?}");
        copy_state_and_plan(&new, &old)?;
        new.command("destroy -auto-approve").ok().map(drop)
    })
}
