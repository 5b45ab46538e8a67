//! Lists and hashes the files of the work tree with git.

use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

const LOCK_FILE: &str = "Cargo.lock";

/// Returns the files that exist and are not ignored, including untracked ones.
pub(crate) fn files() -> Result<Vec<String>> {
    let mut files = list_paths(&["ls-files", "--cached", "--others", "--exclude-standard", "-z"])?;
    files.retain(|file| std::path::Path::new(file).is_file());
    files.sort();
    files.dedup();
    Ok(files)
}

/// Returns the files that differ from the merge base of `HEAD` and `base`, including uncommitted and
/// untracked ones. The default base is the upstream branch, or `HEAD` if there is none.
pub(crate) fn changed_files(base: Option<&str>) -> Result<Vec<String>> {
    let merge_base = |base: &str| git(&["merge-base", "--end-of-options", base, "HEAD"]);
    let commit = match base {
        Some(base) => merge_base(base)
            .with_context(|| format!("cannot compare with `{base}`; name a commit or branch"))?,
        None => merge_base("@{upstream}").or_else(|_| merge_base("HEAD"))?,
    };
    let commit = commit.trim();
    let mut files = list_paths(&["diff", "--name-only", "--no-renames", "-z", commit, "--"])?;
    files.extend(list_paths(&["ls-files", "--others", "--exclude-standard", "-z"])?);
    println!("files changed since {commit:.8}: {}", files.len());

    // The lock file counts as changed only if an external crate has changed.
    let old_lock = git(&["show", &format!("{commit}:{LOCK_FILE}")])?;
    let new_lock = std::fs::read_to_string(LOCK_FILE)?;
    if external_crates(&old_lock) == external_crates(&new_lock) {
        files.retain(|file| file != LOCK_FILE);
    }
    Ok(files)
}

/// Returns the hash of each file's contents. For the lock file, only the external crates are hashed.
pub(crate) fn hash_files(files: &[String]) -> Result<Vec<String>> {
    let output = git_with_input(&["hash-object", "--stdin-paths"], &files.join("\n"))?;
    let mut hashes: Vec<String> = output.lines().map(str::to_owned).collect();
    ensure!(hashes.len() == files.len(), "git did not hash every file");
    if let Some(index) = files.iter().position(|file| file == LOCK_FILE) {
        let lock = std::fs::read_to_string(LOCK_FILE)?;
        hashes[index] = hash_text(&external_crates(&lock).concat())?;
    }
    Ok(hashes)
}

pub(crate) fn hash_text(text: &str) -> Result<String> {
    Ok(git_with_input(&["hash-object", "--stdin"], text)?
        .trim()
        .to_owned())
}

/// Returns the lock file's entries for external crates. The entries for workspace crates only repeat their
/// manifests.
fn external_crates(lock: &str) -> Vec<&str> {
    let entries = lock.split("[[package]]");
    entries.filter(|entry| entry.contains("\nsource = ")).collect()
}

fn list_paths(arguments: &[&str]) -> Result<Vec<String>> {
    let output = git(arguments)?;
    Ok(output.split_terminator('\0').map(str::to_owned).collect())
}

fn git(arguments: &[&str]) -> Result<String> {
    git_with_input(arguments, "")
}

fn git_with_input(arguments: &[&str], input: &str) -> Result<String> {
    let mut child = Command::new("git")
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("cannot run git")?;
    let mut stdin = child.stdin.take().context("git has no standard input")?;
    // Git writes while it reads, so one thread doing both would block on a full pipe.
    let output = std::thread::scope(|scope| {
        scope.spawn(move || stdin.write_all(input.as_bytes()));
        child.wait_with_output()
    })?;
    ensure!(
        output.status.success(),
        "git: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_external_crates_count_in_the_lock_file() {
        // A lock file with a workspace crate that has the extra line `own`, and an external crate of
        // `version`.
        let lock = |own: &str, version: &str| {
            format!("[[package]]\nname = \"own\"\n{own}\n[[package]]\nversion = {version}\nsource = \"r\"\n")
        };
        let before = lock("", "1");
        assert_eq!(
            external_crates(&before),
            external_crates(&lock("dependencies", "1"))
        );
        assert_ne!(external_crates(&before), external_crates(&lock("", "2")));
    }
}
