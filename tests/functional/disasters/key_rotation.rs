//! Tests that after `hearth cluster rotate-keys` a removed machine's keys are useless, while the cluster can
//! still decrypt all of its data.
//!
//! Covers: hearth-seal, iam-app::rotation, kindling-server, hearth::rotate_keys

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_seal::{Keyring, Sealer};
use hearth_tests::machines::Machine;
use hearth_tests::{Cmd, send, wait};
use nix::sys::signal::Signal;

use super::runbook::Runbook;
use super::{destroy, join, scenario, sign_in, with_light_image};

const SETUP: &str = r#"
cd "$HOME/.."
echo a-long-passphrase > passphrase
hearth up --no-first-vm --nodes 1
until etcdctl get --keys-only --prefix /aegis/v1/secret/holders/local/service/aegis | grep holders; do sleep 1; done
hearth up --no-first-vm --address 10.90.0.1
hearth backup target create nas --directory "$PWD/nas" --passphrase-file passphrase
"#;
const RESTORE: &str = r#"cd "$HOME/.."; hearth cluster restore --directory nas --passphrase-file passphrase --address 10.90.0.3 --drill"#;
const WARNING: &str = "hearth cluster rotate-keys";

fn field(on: &Machine, command: &str, pointer: &str) -> Result<String> {
    let output = on.done(&format!("-o json {command}"))?.json()?;
    let value = output.pointer(pointer).and_then(|value| value.as_str());
    Ok(value
        .with_context(|| format!("no {pointer} in {output}"))?
        .to_owned())
}

/// Creates a TSIG key and a cluster backup that contains it. Returns the key in `dig -y` format and the ID of
/// the backup.
fn key_and_backup(on: &Machine, name: &str, earlier: &str) -> Result<(String, String)> {
    let secret = field(on, &format!("dns key create {name} --transfer"), "/secret")?;
    on.done("cluster backup create --wait")?;
    let listed = on.done("-o json cluster backup list")?.says(&[earlier])?.json()?;
    let mut ids = listed
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|backup| backup["id"].as_str());
    Ok((
        format!("hmac-sha256:{name}:{secret}"),
        ids.find(|id| *id != earlier).context("no new backup")?.to_owned(),
    ))
}

fn transfers(on: &Machine, key: &str) -> Result<()> {
    wait::until_ok("the TSIG key works", 30, || {
        on.run("dig")
            .words(&format!("@127.0.0.1 -p 5300 -y {key} hearth.internal AXFR"))
            .ok()?
            .says(&["XFR size"])
            .map(drop)
    })
}

fn aegis(on: &Machine, path: &str) -> Cmd {
    on.run("curl")
        .words("-sS --fail-with-body --noproxy * --cacert")
        .arg(on.data().join("pki/ca.crt"))
        .arg(format!("https://127.0.0.1:8443{path}"))
}

/// Returns the number of Aegis's sealed records that `sealer` can decrypt.
fn opened_by(sealer: &Sealer, on: &Machine) -> Result<usize> {
    let listing = on
        .run("etcdctl")
        .words("--command-timeout 30s get --hex --prefix /aegis/v1/secret/")
        .ok()?
        .stdout;
    let unhex = |line: &str| {
        line.split("\\x")
            .filter_map(|byte| u8::from_str_radix(byte, 16).ok())
            .collect()
    };
    let lines: Vec<Vec<u8>> = listing.lines().map(unhex).collect();
    Ok(lines
        .chunks(2)
        .filter(|record| matches!(record, [key, value] if sealer.open(key, value).is_some()))
        .count())
}

fn keyrings(on: &Machine) -> Result<[Keyring; 2]> {
    let load = |file| Keyring::load(&on.data().join("pki").join(file));
    Ok([load("seal.key")?, load("dns-seal.key")?])
}

/// Starts a rotation while one Aegis server is suspended, kills both servers mid-rotation, and waits until
/// the rotation resumes.
fn interrupt_a_rotation(first: &Machine, second: &Machine, api_key: &str) -> Result<()> {
    let rotation = |on| aegis(on, "/v1/key-rotation").arg("--oauth2-bearer").arg(api_key);
    let servers = [first.pid("aegis")?, second.pid("aegis")?];
    send(servers[1], Signal::SIGSTOP);
    rotation(first).words("--json {}").ok()?;
    wait::until("the first node has the new key", 60, || {
        Ok((keyrings(first)?[0].keys().count() == 2).then_some(()))
    })?;
    rotation(first).ok()?.says(&["distributing_seal_key", "node02"])?;
    ensure!(
        keyrings(first)?
            .iter()
            .all(|keyring| keyring.current() == keyring.first()),
        "a key that one node lacks is in use"
    );
    for server in servers {
        send(server, Signal::SIGKILL);
    }
    [first, second].into_iter().try_for_each(|on| {
        wait::until_ok("the rotation has resumed", 120, || {
            rotation(on).ok()?.says(&["replacing_ca"]).map(drop)
        })
    })
}

#[test]
fn a_removed_machines_keys_are_replaced_despite_a_crash() -> Result<()> {
    scenario(3, |machines| {
        let first = machines.get(1)?;
        let second = machines.get(2)?;
        let third = machines.get(3)?;
        with_light_image(first.shell(SETUP))?.ok()?;
        let before = key_and_backup(first, "before", "")?;
        join(second, first, "--roles control-plane")?;
        join(third, first, "--roles control-plane")?;
        first.done("node remove node03")?.says(&[WARNING])?;
        let old_keys = keyrings(third)?;
        let old_sealer = Sealer::new(*keyrings(third)?[0].current());
        destroy(third, machines)?;
        wait::until_ok("status warns", 60, || {
            second
                .hearth("status")
                .run()?
                .says(&[WARNING, "node03"])
                .map(drop)
        })?;

        let pki = first.data().join("pki");
        let certificate = machines.path().join("old.pem");
        fs::write(
            &certificate,
            [fs::read(pki.join("root.crt"))?, fs::read(pki.join("root.key"))?].concat(),
        )?;
        let token = field(first, "iam narrow admin --on root", "/access_token")?;
        let api_key = field(first, "iam key create ci", "/secret")?;
        let whoami = || aegis(second, "/v1/whoami");
        let old_credentials = || {
            [
                whoami().arg("--cert").arg(&certificate),
                whoami().arg("--oauth2-bearer").arg(&token),
            ]
        };
        old_credentials()
            .into_iter()
            .try_for_each(|request| request.ok().map(drop))?;
        ensure!(opened_by(&old_sealer, first)? > 0);

        interrupt_a_rotation(first, second, &api_key)?;
        Runbook::open("lost-machine")?
            .run("Rotate the keys", first, &[])?
            .says(&["TSIG"])?;
        old_credentials()
            .into_iter()
            .try_for_each(|request| request.refused().map(drop))?;
        ensure!(
            opened_by(&old_sealer, first)? == 0,
            "the old seal key still decrypts records"
        );
        ensure!(keyrings(first)? == keyrings(second)?);
        ensure!(
            keyrings(first)?
                .iter()
                .zip(&old_keys)
                .all(|(new, old)| new.current() != old.current() && new.keys().count() == 2)
        );
        wait::until_ok("status no longer warns", 60, || {
            let status = second.hearth("status").ok()?;
            ensure!(!status.to_string().contains("rotat"), "{status}");
            Ok(())
        })?;
        sign_in(second, &first.password()?)?;
        let after = key_and_backup(second, "after", &before.1)?;

        for (key, backup) in [&before, &after] {
            third.shell(&format!("{RESTORE} {backup}")).ok()?;
            [first, second, third]
                .into_iter()
                .try_for_each(|on| transfers(on, key))?;
            third.done(&format!("cluster backup verify {backup}"))?;
            destroy(third, machines)?;
        }
        Ok(())
    })
}
