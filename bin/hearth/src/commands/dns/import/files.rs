//! Reads a zone file and the files that it includes. The CLI sends their contents, so the server never opens
//! a path.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Result;
use flashdns_client::import::MAX_IMPORT_BYTES;
use flashdns_core::zonefile::{decode, included_files};

use crate::commands::input::text_file;
use crate::failure::invalid_argument;
use crate::output::note;

/// Returns the text of the main file, and the text of each included file keyed by its name in `$INCLUDE`.
/// If `include_dir` is set, relative names are resolved only against that directory.
pub(super) fn read(main: &Path, include_dir: Option<&Path>) -> Result<(String, BTreeMap<String, String>)> {
    read_with_root(None, main, include_dir)
}

/// Resolves a relative `name` against `base`, and an absolute one against `root` if that is set.
pub(super) fn resolve(root: Option<&Path>, base: &Path, name: &str) -> PathBuf {
    match root {
        Some(root) if name.starts_with('/') => root.join(name.trim_start_matches('/')),
        _ => base.join(name),
    }
}

/// Like [`read`], but resolves absolute `$INCLUDE` paths under `root`, such as the name server's chroot.
pub(super) fn read_with_root(
    root: Option<&Path>,
    main: &Path,
    include_dir: Option<&Path>,
) -> Result<(String, BTreeMap<String, String>)> {
    let mut remaining_bytes = MAX_IMPORT_BYTES;
    let text = read_text(main, &mut remaining_bytes)?;
    let mut resolved_paths = BTreeMap::<String, PathBuf>::new();
    let mut includes = BTreeMap::new();
    // The files whose `$INCLUDE` directives have not been followed yet, each with those directives.
    let mut pending = vec![(main.to_owned(), included_files(&text))];
    while let Some((parent, directives)) = pending.pop() {
        for (line, name) in directives {
            let include_error = |problem: &str| {
                let message = format!(
                    "`{}`, line {line}: the included file `{name}` {problem}",
                    parent.display()
                );
                invalid_argument(
                    message,
                    "correct the path, or give its directory with --include-dir",
                )
            };
            // BIND resolves a relative name against its working directory, and Knot against the directory of
            // the including file. Without `include_dir`, try all likely directories and require one match.
            let bases = match include_dir {
                Some(include_dir) => vec![include_dir],
                None => [parent.parent(), main.parent(), Some(Path::new("."))]
                    .into_iter()
                    .flatten()
                    .collect(),
            };
            let mut candidates: BTreeSet<PathBuf> = bases
                .iter()
                .filter_map(|base| resolve(root, base, &name).canonicalize().ok())
                .filter(|path| path.is_file())
                .collect();
            // The server looks includes up by name, so a name must mean the same file everywhere. The file
            // that this name meant earlier is therefore a candidate too.
            candidates.extend(resolved_paths.get(&name).cloned());
            let path = candidates
                .pop_first()
                .ok_or_else(|| include_error("does not exist or is not a regular file"))?;
            if let Some(other) = candidates.first() {
                return Err(include_error(&format!(
                    "could be `{}` or `{}`",
                    path.display(),
                    other.display()
                )));
            }

            let is_first_use = resolved_paths.insert(name.clone(), path.clone()).is_none();
            if is_first_use {
                note(format!("including `{}`", path.display()));
                let text = read_text(&path, &mut remaining_bytes)?;
                pending.push((path, included_files(&text)));
                includes.insert(name, text);
            }
        }
    }
    Ok((text, includes))
}

/// Reads and decodes one file. Subtracts its size from `remaining_bytes`, which is how much the import may
/// still read.
fn read_text(path: &Path, remaining_bytes: &mut usize) -> Result<String> {
    let bytes = text_file::read_bytes("zone file", path, MAX_IMPORT_BYTES as u64)?;
    *remaining_bytes = remaining_bytes.checked_sub(bytes.len()).ok_or_else(|| {
        let message = format!(
            "`{}` takes the import over {} MiB",
            path.display(),
            MAX_IMPORT_BYTES >> 20
        );
        invalid_argument(message, "for a signed zone, import the unsigned file")
    })?;
    decode(&bytes).map_err(|error| invalid_argument(format!("`{}`, {error}", path.display()), ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn includes_are_found_beside_the_including_file_or_the_main_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let write = |name: &str, text: &str| std::fs::write(path(name), text).unwrap();
        std::fs::create_dir(path("sub")).unwrap();

        // `main` includes `sub/a`, which includes `b`, `c` and itself. `c` does not exist yet.
        write("main", "; $INCLUDE comment\n$include \"sub/a\" lab\n");
        write("sub/a", "\u{feff}$INCLUDE b\n$INCLUDE c\n$INCLUDE sub/a\n");
        write("sub/b", "b");
        let error = read(&path("main"), None).unwrap_err().to_string();
        assert!(
            error.contains("line 2: the included file `c` does not exist"),
            "{error}"
        );

        // Now `b` is found beside `sub/a`, and `c` beside `main`.
        write("c", "c");
        let (_, includes) = read(&path("main"), None).unwrap();
        assert_eq!(Vec::from_iter(includes.keys()), ["b", "c", "sub/a"]);

        // With a `b` in both directories, only --include-dir can decide.
        write("b", "another b");
        let error = read(&path("main"), None).unwrap_err().to_string();
        assert!(error.contains("`b` could be"), "{error}");
        let (_, includes) = read(&path("main"), Some(directory.path())).unwrap();
        assert_eq!(includes["b"], "another b");
    }
}
