//! Compresses the web console's committed build (`console/dist`) and lists its files for `src/roles.rs`.

use std::error::Error;
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;

#[path = "../version.rs"]
mod version;

fn main() -> Result<(), Box<dyn Error>> {
    version::emit();
    // Cargo runs this in the package's directory.
    let dist = Path::new("../../console/dist");
    println!("cargo::rerun-if-changed={}", dist.display());
    let out = PathBuf::from(std::env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    let mut files = vec![];
    list(dist, &mut files).map_err(|error| format!("cannot read console/dist: {error}"))?;
    files.sort();
    let mut table = String::from("&[\n");
    for (index, file) in files.iter().enumerate() {
        let path = file.strip_prefix(dist)?.display();
        let plain = std::fs::read(file)?;
        let mut gzip = GzEncoder::new(vec![], Compression::default());
        gzip.write_all(&plain)?;
        std::fs::write(out.join(format!("{index}.gz")), gzip.finish()?)?;
        std::fs::write(out.join(index.to_string()), plain)?;
        writeln!(
            table,
            r#"hearth_proxy::Asset {{ path: "{path}", plain: include_bytes!("{index}"), gzip: include_bytes!("{index}.gz") }},"#
        )?;
    }
    Ok(std::fs::write(out.join("console.rs"), table + "]")?)
}

fn list(directory: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            list(&path, files)?;
        } else {
            files.push(path);
        }
    }
    Ok(())
}
