//! Embeds the sources of the tiny guest image, so that `hearth up` can build the image outside a checkout.

use std::fmt::Write;
use std::path::{Path, PathBuf};

#[path = "../version.rs"]
mod version;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    version::emit();
    let images = Path::new("../../images");
    let mut files = vec![];
    for source in ["debian.sh", "tiny"] {
        println!("cargo::rerun-if-changed={}", images.join(source).display());
        collect(&images.join(source), &mut files)?;
    }
    files.sort();

    // Generate a Rust slice of `(path under images/, contents)`, which `cluster/tiny_image.rs` includes.
    let mut code = String::from("&[\n");
    for file in &files {
        let name = file.strip_prefix(images)?;
        // The leading slash separates the relative path from `CARGO_MANIFEST_DIR`.
        let path_suffix = Path::new("/").join(file);
        writeln!(
            code,
            "({name:?}, include_bytes!(concat!(env!(\"CARGO_MANIFEST_DIR\"), {path_suffix:?}))),"
        )?;
    }
    code.push(']');

    let out = PathBuf::from(std::env::var_os("OUT_DIR").ok_or("no OUT_DIR")?);
    std::fs::write(out.join("tiny_sources.rs"), code)?;
    Ok(())
}

fn collect(path: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    if !path.is_dir() {
        files.push(path.to_owned());
        return Ok(());
    }
    std::fs::read_dir(path)?.try_for_each(|entry| collect(&entry?.path(), files))
}
