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
    let files = build(scratch.path())?;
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
                .arg(&files)
                .dir(sandbox.path())
                .env("HOME", sandbox.path())
                .ok()?;
        }
        Ok(())
    })?;
    let image = cloud_image("trixie")?;
    for (suite, image) in [("bookworm", None), ("trixie", Some(image.as_path()))] {
        in_thread(|| debian::install_and_use(suite, &files, image)).context(suite)?;
    }
    Ok(())
}

/// Builds a signed release and returns its directory. If `HEARTH_TEST_RELEASE` names a prebuilt release,
/// returns that instead.
fn build(scratch: &Path) -> Result<PathBuf> {
    if let Some(files) = std::env::var_os("HEARTH_TEST_RELEASE") {
        return Ok(root().join(files));
    }
    let files = scratch.join("files");
    let hearthd = program("hearthd")?;
    let image = tiny_image()?;
    let gnupg = |command: Cmd| command.env("GNUPGHOME", scratch).timeout_s(3600).ok();
    gnupg(
        Cmd::new("gpg")
            .words("--batch --passphrase")
            .arg("")
            .words("--quick-generate-key test@example.org ed25519 sign"),
    )?;
    let release = Cmd::new(root().join("packaging/release/build.sh"))
        .words("--quick --key test@example.org --out")
        .arg(&files);
    let build_result = gnupg(
        release
            .arg("--programs")
            .arg(hearthd.parent().context("no directory")?)
            .env("HEARTH_TINY_IMAGE", image),
    );
    gnupg(Cmd::new("gpgconf").words("--kill gpg-agent"))?;
    build_result.map(|_| files)
}
