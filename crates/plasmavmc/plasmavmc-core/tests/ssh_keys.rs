//! Checks that SSH keys are parsed as OpenSSH parses them. `ssh-keygen` generates the keys and serves as the
//! reference.

#![expect(clippy::unwrap_used, clippy::panic, reason = "a test")]

use std::fs;
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use plasmavmc_core::{KeyProblem, SshKeyError, parse_ssh_keys};
use tempfile::TempDir;

/// Runs `ssh-keygen` in a temporary directory.
struct OpenSsh(TempDir);

impl OpenSsh {
    /// Returns `None`, and marks the test as skipped, if `ssh-keygen` is not installed.
    fn new() -> Option<Self> {
        if Command::new("ssh-keygen").arg("-?").output().is_err() {
            test_env::skip("`ssh-keygen` is not installed (package openssh-client)");
            return None;
        }
        Some(Self(tempfile::tempdir().unwrap()))
    }

    fn run(&self, args: &[&str]) -> String {
        let output = Command::new("ssh-keygen")
            .args(args)
            .current_dir(&self.0)
            .output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name))
            .unwrap()
            .trim()
            .to_owned()
    }

    /// Generates the key pair `KIND-BITS`, and returns the public key.
    fn generate(&self, kind: &str, bits: &str) -> String {
        let name = format!("{kind}-{bits}");
        self.run(&[
            "-q",
            "-t",
            kind,
            "-b",
            bits,
            "-N",
            "",
            "-C",
            "ada@laptop",
            "-f",
            &name,
        ]);
        self.read(&format!("{name}.pub"))
    }

    /// Returns the size and fingerprint of each key that OpenSSH finds in `text`.
    fn fingerprints(&self, text: &str) -> Vec<String> {
        fs::write(self.0.path().join("input"), text).unwrap();
        let listing = self.run(&["-l", "-f", "input"]);
        listing
            .lines()
            .map(|line| line.split(' ').take(2).collect())
            .collect()
    }
}

fn parsed_lines(text: &str) -> Vec<String> {
    let keys = parse_ssh_keys(text).unwrap_or_else(|error| panic!("{text}: {error}"));
    keys.into_iter().map(|key| key.line).collect()
}

/// Returns the base64 part of a key line `TYPE BLOB COMMENT`.
fn blob(key: &str) -> &str {
    key.split(' ').nth(1).unwrap()
}

/// Builds a key from its SSH wire format, for keys that `ssh-keygen` cannot generate or needs hardware for.
fn key_from_wire_fields(kind: &str, fields: &[&[u8]]) -> String {
    let mut bytes = Vec::new();
    for field in [kind.as_bytes()].iter().chain(fields) {
        bytes.extend(u32::try_from(field.len()).unwrap().to_be_bytes());
        bytes.extend(*field);
    }
    format!("{kind} {} ada@laptop", STANDARD.encode(bytes))
}

/// Returns the last `length` bytes of a key's blob, which hold its last field.
fn tail(key: &str, length: usize) -> Vec<u8> {
    let bytes = STANDARD.decode(blob(key)).unwrap();
    bytes[bytes.len() - length..].to_vec()
}

#[test]
fn every_key_type_is_read_in_every_layout() {
    let Some(ssh) = OpenSsh::new() else { return };
    let kinds = [
        ("ed25519", "256"),
        ("ecdsa", "256"),
        ("ecdsa", "384"),
        ("ecdsa", "521"),
        ("rsa", "1024"),
    ];
    let mut keys = kinds.map(|(kind, bits)| ssh.generate(kind, bits)).to_vec();
    // FIDO keys need hardware, so they are built from the curve points of ordinary keys.
    let ed25519_point = tail(&keys[0], 32);
    let nistp256_point = tail(&keys[1], 65);
    keys.push(key_from_wire_fields(
        "sk-ssh-ed25519@openssh.com",
        &[&ed25519_point, b"ssh:"],
    ));
    keys.push(key_from_wire_fields(
        "sk-ecdsa-sha2-nistp256@openssh.com",
        &[b"nistp256", &nistp256_point, b"ssh:"],
    ));
    // Add a certificate for each key, with the Ed25519 key as the CA. Only certificates get a warning.
    let plain_key_count = keys.len();
    for index in 0..plain_key_count {
        let name = format!("user{index}.pub");
        fs::write(ssh.0.path().join(&name), &keys[index]).unwrap();
        ssh.run(&["-q", "-s", "ed25519-256", "-I", "ada", "-n", "ada", &name]);
        keys.push(ssh.read(&format!("user{index}-cert.pub")));
    }
    for (index, key) in keys.iter().enumerate() {
        let warning = parse_ssh_keys(key).unwrap()[0].warning;
        let is_certificate = index >= plain_key_count;
        assert_eq!(warning.is_some(), is_certificate, "{key}");
    }

    // Write all keys in several layouts, with and without `authorized_keys` options. OpenSSH must find the
    // same keys in each layout, and the parser must reduce each layout to the same clean lines.
    let options = r#"restrict,no-X11-forwarding,command="echo \"a, b\"",from="10.0.0.0/8" "#;
    for prefix in ["", "cert-authority ", options] {
        let clean: Vec<String> = keys.iter().map(|key| format!("{prefix}{key}")).collect();
        let indented_with_tabs = keys
            .iter()
            .map(|key| format!("  {prefix}{}\n", key.replace(' ', "\t")));
        let expected = ssh.fingerprints(&clean.join("\n"));
        assert_eq!(expected.len(), keys.len());
        for text in [
            clean.join("\n"),
            clean.join("\r\n"),
            format!("# team keys\n\n{}\n", clean.join("\n\n#bob\n")),
            indented_with_tabs.collect(),
        ] {
            assert_eq!(ssh.fingerprints(&text), expected);
            assert_eq!(parsed_lines(&text), clean);
        }
        // Unlike OpenSSH, the parser also accepts concatenated files with byte order marks.
        assert_eq!(
            parsed_lines(&format!("\u{feff}{}", clean.join("\r\n\u{feff}"))),
            clean
        );
    }
}

#[test]
fn rfc_4716_keys_are_converted() {
    let Some(ssh) = OpenSsh::new() else { return };
    let key = ssh.generate("rsa", "1024");
    let exported = ssh.run(&["-e", "-f", "rsa-1024.pub"]);

    // The input holds the same key three times: in RFC 4716 format, in OpenSSH format, and in RFC 4716 format
    // with CRLF line ends.
    let parsed = parsed_lines(&format!("{exported}{key}\n{}", exported.replace('\n', "\r\n")));
    assert_eq!(
        parsed.iter().map(|line| blob(line)).collect::<Vec<_>>(),
        [blob(&key); 3]
    );
    assert_eq!(ssh.fingerprints(&parsed[0]), ssh.fingerprints(&key));

    // A backslash continues a header on the next line.
    let continued = format!(
        "---- BEGIN SSH2 PUBLIC KEY ----\nSubject: ada\nComment: \"ada@\\\nlaptop\"\n{}\n---- END SSH2 PUBLIC KEY ----",
        blob(&key)
    );
    assert_eq!(parsed_lines(&continued), [key]);
}

#[test]
fn invalid_input_is_rejected_with_its_cause_and_line() {
    let Some(ssh) = OpenSsh::new() else { return };
    let key = ssh.generate("ed25519", "256");
    let rsa = ssh.generate("rsa", "1024");
    let key_type = || "ssh-ed25519".to_owned();
    // A comment and a valid key precede `text`, so the error must be reported for line 3.
    let assert_rejected = |text: &str, problem| {
        let result = parse_ssh_keys(&format!("# keys\r\n{key}\r\n{text}\r\n"));
        assert_eq!(result, Err(SshKeyError { line: 3, problem }), "{text}");
    };

    // OpenSSH finds no key in these either.
    for (text, problem) in [
        ("404: Not Found".to_owned(), KeyProblem::NotAKey),
        ("<!DOCTYPE html>".to_owned(), KeyProblem::NotAKey),
        ("ssh-ed25519 AAAA me".to_owned(), KeyProblem::Damaged),
        (
            "PuTTY-User-Key-File-3: ssh-ed25519".to_owned(),
            KeyProblem::Private,
        ),
        (ssh.run(&["-l", "-f", "ed25519-256.pub"]), KeyProblem::Fingerprint),
        (
            ssh.run(&["-e", "-m", "PKCS8", "-f", "rsa-1024.pub"]),
            KeyProblem::Pem,
        ),
        (format!("\"{key}\""), KeyProblem::Quoted),
        (format!("{} ada", blob(&key)), KeyProblem::MissingType(key_type())),
        (
            format!("ssh-rsa {}", blob(&key)),
            KeyProblem::WrongType(key_type()),
        ),
        (format!("ssh-ed25519 {}AAAA", blob(&key)), KeyProblem::Damaged),
        (
            format!("{}\n{}\n{}", &rsa[..72], &rsa[72..144], &rsa[144..]),
            KeyProblem::Wrapped,
        ),
        (rsa.replacen(' ', "\n", 1), KeyProblem::Wrapped),
        (
            // The exponent 65537, and a modulus of 128 bytes whose top bit is clear.
            key_from_wire_fields("ssh-rsa", &[&[1, 0, 1], &[0x7f; 128]]),
            KeyProblem::RsaSize(1023),
        ),
        (
            format!("---- BEGIN SSH2 PUBLIC KEY ----\n{}", blob(&key)),
            KeyProblem::Unterminated,
        ),
    ] {
        assert!(ssh.fingerprints(&text).is_empty(), "OpenSSH accepts {text}");
        assert_rejected(&text, problem);
    }

    // An RSA key that is cut off anywhere in its blob.
    for length in "ssh-rsa ".len()..rsa.rfind(' ').unwrap() {
        assert_rejected(&rsa[..length], KeyProblem::Damaged);
    }

    // `ssh-keygen -l` accepts these, but in `authorized_keys` they would not let their owners log in.
    assert_rejected(&ssh.read("ed25519-256"), KeyProblem::Private);
    assert_rejected(&format!("example.org {key}"), KeyProblem::Options);
    assert_rejected(&format!("no-ptty {key}"), KeyProblem::Options);
    assert_rejected(&format!("from=10.0.0.1 {key}"), KeyProblem::Options);
    assert_rejected(&format!("{key}{rsa}"), KeyProblem::TwoKeys);
    assert_rejected(&format!("{key}\u{1b}[2J"), KeyProblem::Control);
}
