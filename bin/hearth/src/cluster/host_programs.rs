//! Checks whether the programs listed in `packaging/host-programs` work on this host.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use futures::future::join_all;

const PROGRAM_LIST: &str = include_str!("../../../../packaging/host-programs");
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// How much a node depends on a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Necessity {
    /// A node cannot run guests without it.
    Required,
    /// It is always installed with Hearth, but only one feature fails without it.
    Optional,
    /// It is installed only by those who use its feature.
    Extra,
    /// It comes with the operating system, or is used only if it is there. It is never checked.
    System,
}

pub(super) struct Program {
    pub(super) name: &'static str,
    pub(super) need: Necessity,
    pub(super) purpose: &'static str,
    debian_packages: &'static str,
    rpm_packages: &'static str,
    /// `-` if the NixOS module provides the program in another way.
    nixpkgs_attribute: &'static str,
    check_command: &'static str,
}

fn rows() -> impl Iterator<Item = &'static str> {
    PROGRAM_LIST.lines().filter(|line| !line.starts_with('#'))
}

impl Program {
    fn parse(row: &'static str) -> Option<Self> {
        let fields: Vec<_> = row.split(';').map(str::trim).collect();
        let [name, need, debian, rpm, nixpkgs, purpose, check] = fields.try_into().ok()?;
        let need = match need {
            "required" => Necessity::Required,
            "optional" => Necessity::Optional,
            "extra" => Necessity::Extra,
            "system" => Necessity::System,
            _ => return None,
        };
        Some(Self {
            name,
            need,
            purpose,
            debian_packages: debian,
            rpm_packages: rpm,
            nixpkgs_attribute: nixpkgs,
            check_command: check,
        })
    }

    async fn works(&self) -> bool {
        let mut shell = tokio::process::Command::new("/bin/sh");
        shell
            .args(["-c", self.check_command])
            .env("PATH", search_path())
            .kill_on_drop(true);
        shell
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let outcome = tokio::time::timeout(CHECK_TIMEOUT, shell.status()).await;
        matches!(outcome, Ok(Ok(status)) if status.success())
    }
}

/// Returns `PATH` with the `sbin` directories appended, because an ordinary user's `PATH` may lack them.
fn search_path() -> OsString {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    path
}

pub(super) fn find(program: &str) -> Option<PathBuf> {
    std::env::split_paths(&search_path())
        .map(|directory| directory.join(program))
        .find(|file| file.is_absolute() && file.is_file())
}

/// Returns the programs that are missing or do not work.
pub(super) async fn failing_programs() -> Vec<Program> {
    let programs = rows()
        .filter_map(Program::parse)
        .filter(|program| program.need != Necessity::System);
    let checks = programs.map(|program| async move {
        let works = program.works().await;
        (program, works)
    });
    let mut failing = vec![];
    for (program, works) in join_all(checks).await {
        if !works {
            failing.push(program);
        }
    }
    failing
}

pub(super) fn is_nixos() -> bool {
    let release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    release.lines().any(|line| line == "ID=nixos")
}

fn nixos_hint(program: &Program) -> String {
    match program.nixpkgs_attribute {
        // Ceph is large, so the module adds it, and a QEMU with its driver, only where it is configured.
        _ if program.purpose == "Ceph" => "set `services.hearth.spec.overrides.agent.ceph`".to_owned(),
        "-" => "enable `services.hearth`, which provides it".to_owned(),
        attribute => format!("add `pkgs.{attribute}` to `services.hearth.extraPrograms`"),
    }
}

/// Returns advice on installing the named program with this host's package manager.
pub(super) fn install_hint(name: &str) -> String {
    let listed = rows()
        .filter_map(Program::parse)
        .find(|program| program.name == name);
    match listed {
        Some(program) if is_nixos() => nixos_hint(&program),
        Some(program) if find("apt-get").is_some() => format!("apt-get install {}", program.debian_packages),
        Some(program) if find("dnf").is_some() => format!("dnf install {}", program.rpm_packages),
        _ => format!("install {name}, or a system image that has it"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_is_complete() {
        for row in rows() {
            let program = Program::parse(row).expect(row);
            // A dash marks an empty field. Exactly the system programs lack a package or a check.
            let fields = [
                program.debian_packages,
                program.rpm_packages,
                program.check_command,
            ];
            let has_empty_field = fields.contains(&"-");
            assert_eq!(has_empty_field, program.need == Necessity::System, "{row}");
        }
    }
}
