//! Installs and uses the files of a release as described in docs/guides/downloads.md.
//!
//! Covers: packaging/

mod debian;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use hearth_tests::{Cmd, Requirement, Sandbox, cloud_image, program, root, tiny_image};

fn script(name: &str) -> Cmd {
    Cmd::new(root().join("tests/functional/release").join(name)).timeout_s(3600)
}

/// Runs `work` on its own thread, because entering a sandbox permanently cuts the calling thread off from the
/// network.
fn in_thread(work: impl FnOnce() -> Result<()> + Send) -> Result<()> {
    std::thread::scope(|scope| scope.spawn(work).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

#[test]
fn a_release_installs_on_clean_systems() -> Result<()> {
    if test_env::requires_full("the release test") {
        return Ok(());
    }
    let scratch = tempfile::tempdir()?;
    let release_dir = build(scratch.path())?;

    // The archives and the container image.
    in_thread(|| {
        let Some(sandbox) = Sandbox::enter(&[
            Requirement::Program("runc", "runc"),
            Requirement::Program("umoci", "umoci"),
        ])?
        else {
            return Ok(());
        };
        for name in ["archives.sh", "container.sh"] {
            script(name)
                .arg(&release_dir)
                .dir(sandbox.path())
                .env("HOME", sandbox.path())
                .ok()?;
        }
        Ok(())
    })?;

    // The Debian package. A cloud image is booted on one release only.
    let trixie_image = cloud_image("trixie")?;
    for (suite, guest_image) in [("bookworm", None), ("trixie", Some(trixie_image.as_path()))] {
        in_thread(|| debian::install_and_use(suite, &release_dir, guest_image)).context(suite)?;
    }
    Ok(())
}

/// Builds a signed release and returns its directory. If `HEARTH_TEST_RELEASE` names a prebuilt release,
/// returns that instead.
fn build(scratch: &Path) -> Result<PathBuf> {
    if let Some(release_dir) = std::env::var_os("HEARTH_TEST_RELEASE") {
        return Ok(root().join(release_dir));
    }
    let release_dir = scratch.join("files");
    let hearthd = program("hearthd")?;
    let image = tiny_image()?;
    let run_with_test_keyring = |command: Cmd| command.env("GNUPGHOME", scratch).timeout_s(3600).ok();

    let generate_key = Cmd::new("gpg")
        .words("--batch --passphrase")
        .arg("")
        .words("--quick-generate-key test@example.org ed25519 sign");
    run_with_test_keyring(generate_key)?;

    let build_release = Cmd::new(root().join("packaging/release/build.sh"))
        .words("--quick --key test@example.org --out")
        .arg(&release_dir)
        .arg("--programs")
        .arg(hearthd.parent().context("no directory")?)
        .env("HEARTH_TINY_IMAGE", image);
    let build_result = run_with_test_keyring(build_release);
    // Stop GnuPG's agent even if the build has failed.
    run_with_test_keyring(Cmd::new("gpgconf").words("--kill gpg-agent"))?;
    build_result?;
    Ok(release_dir)
}
