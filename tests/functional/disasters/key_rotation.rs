//! Tests that after `hearth cluster rotate-keys` a removed machine's keys are useless, while the cluster can
//! still decrypt all of its data and its clients keep working.
//!
//! A seal key encrypts a service's stored secrets. A keyring holds the current seal key and earlier ones.
//! Aegis is the identity service, and runs the rotation.
//!
//! Covers: hearth-seal, iam-app::rotation, kindling-server, hearth::rotate_keys

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use hearth_seal::{Keyring, Sealer};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, send_signal, wait};
use nix::sys::signal::Signal;

use super::{destroy, join, scenario, sign_in, with_light_image};

/// Starts a single machine without a LAN address, and then gives it one. Before that, the script waits until
/// Aegis has recorded itself as a certificate holder under the placeholder machine name `local`. That record
/// is stale once the machine has an address, and must not block a rotation.
const SETUP_SCRIPT: &str = r#"
cd "$HOME/.."
echo a-long-passphrase > passphrase
hearth up --no-first-vm --nodes 1
until etcdctl get --keys-only --prefix /aegis/v1/secret/holders/local/service/aegis | grep holders; do
    sleep 1
done
hearth up --no-first-vm --address 10.90.0.1
hearth backup target create nas --directory "$PWD/nas" --passphrase-file passphrase
"#;
/// Restores a backup on the third machine. The caller appends the backup's id.
const RESTORE_SCRIPT: &str = r#"
cd "$HOME/.."
hearth cluster restore --directory nas --passphrase-file passphrase --address 10.90.0.3 --drill"#;
const ROTATION_HINT: &str = "hearth cluster rotate-keys";

fn json_field(machine: &Machine, command: &str, pointer: &str) -> Result<String> {
    let output = machine.hearth_ok(&format!("-o json {command}"))?.json()?;
    let value = output.pointer(pointer).and_then(|value| value.as_str());
    Ok(value
        .with_context(|| format!("no {pointer} in {output}"))?
        .to_owned())
}

/// A TSIG key, and a cluster backup that contains it.
struct BackedUpKey {
    /// The key in the format of `dig -y`.
    tsig_key: String,
    backup_id: String,
}

/// Creates a TSIG key and then a cluster backup. `previous_backup_id` is the only earlier backup, if there is
/// one. It must still be listed afterwards.
fn create_key_and_backup(
    machine: &Machine,
    name: &str,
    previous_backup_id: Option<&str>,
) -> Result<BackedUpKey> {
    let secret = json_field(machine, &format!("dns key create {name} --transfer"), "/secret")?;
    machine.hearth_ok("cluster backup create --wait")?;
    let listing = machine.hearth_ok("-o json cluster backup list")?;
    if let Some(previous) = previous_backup_id {
        listing.expect_text(&[previous])?;
    }
    let backups = listing.json()?;
    let new_id = backups
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|backup| backup["id"].as_str())
        .find(|id| Some(*id) != previous_backup_id);
    Ok(BackedUpKey {
        tsig_key: format!("hmac-sha256:{name}:{secret}"),
        backup_id: new_id.context("no new backup")?.to_owned(),
    })
}

fn check_zone_transfer(machine: &Machine, key: &str) -> Result<()> {
    wait::until_ok("the TSIG key works", 30, || {
        machine
            .run("dig")
            .words(&format!("@127.0.0.1 -p 5300 -y {key} hearth.internal AXFR"))
            .ok()?
            .expect_text(&["XFR size"])
            .map(drop)
    })
}

fn aegis_request(machine: &Machine, path: &str) -> Cmd {
    machine
        .run("curl")
        .words("-sS --fail-with-body --noproxy * --cacert")
        .arg(machine.data().join("pki/ca.crt"))
        .arg(format!("https://127.0.0.1:8443{path}"))
}

/// Returns the number of Aegis's sealed records that `sealer` can decrypt.
fn count_decryptable_records(sealer: &Sealer, machine: &Machine) -> Result<usize> {
    let listing = machine
        .run("etcdctl")
        .words("--command-timeout 30s get --hex --prefix /aegis/v1/secret/")
        .ok()?
        .stdout;
    // `--hex` prints each byte as `\xNN`.
    let unhex = |line: &str| {
        line.split("\\x")
            .filter_map(|byte| u8::from_str_radix(byte, 16).ok())
            .collect()
    };
    // The lines alternate between keys and values.
    let lines: Vec<Vec<u8>> = listing.lines().map(unhex).collect();
    let (records, _) = lines.as_chunks::<2>();
    Ok(records
        .iter()
        .filter(|[key, value]| sealer.open(key, value).is_some())
        .count())
}

/// Returns the keys with which Aegis and FlashDNS, in that order, encrypt their stored secrets.
fn keyrings(machine: &Machine) -> Result<[Keyring; 2]> {
    let load = |file| Keyring::load(&machine.data().join("pki").join(file));
    Ok([load("seal.key")?, load("dns-seal.key")?])
}

/// Starts a rotation while the Aegis server of `second` is suspended, kills both servers mid-rotation, and
/// waits until the rotation resumes.
fn interrupt_rotation(first: &Machine, second: &Machine, api_key: &str) -> Result<()> {
    // A plain request returns the rotation's status. With a JSON body, it starts a rotation.
    let rotation_request = |machine| {
        aegis_request(machine, "/v1/key-rotation")
            .arg("--oauth2-bearer")
            .arg(api_key)
    };
    let first_aegis = first.pid("aegis")?;
    let second_aegis = second.pid("aegis")?;

    // The rotation must stay in its phase `distributing_seal_key` until the suspended server, node02, has the
    // new key. Until then, the new key must not be used.
    send_signal(second_aegis, Signal::SIGSTOP);
    rotation_request(first).words("--json {}").ok()?;
    wait::until_true("the first node has the new key", 60, || {
        let [aegis_keyring, _] = keyrings(first)?;
        Ok(aegis_keyring.keys().count() == 2)
    })?;
    rotation_request(first)
        .ok()?
        .expect_text(&["distributing_seal_key", "node02"])?;
    let still_uses_original_keys = keyrings(first)?
        .iter()
        .all(|keyring| keyring.current() == keyring.first());
    ensure!(still_uses_original_keys, "a key that one node lacks is in use");

    // The killed servers are restarted, and continue with the next phase, `replacing_ca`.
    for server in [first_aegis, second_aegis] {
        send_signal(server, Signal::SIGKILL);
    }
    for machine in [first, second] {
        wait::until_ok("the rotation has resumed", 120, || {
            rotation_request(machine)
                .ok()?
                .expect_text(&["replacing_ca"])
                .map(drop)
        })?;
    }
    Ok(())
}

#[test]
fn a_removed_machines_keys_are_replaced_despite_a_crash() -> Result<()> {
    scenario(3, |machines| {
        let first = machines.get(1)?;
        let second = machines.get(2)?;
        let third = machines.get(3)?;
        with_light_image(first.shell(SETUP_SCRIPT))?.ok()?;
        let before_rotation = create_key_and_backup(first, "before", None)?;
        join(second, first, "--roles control-plane")?;
        join(third, first, "--roles control-plane")?;

        // The third machine leaves with a copy of the keys, so the cluster advises a rotation.
        first
            .hearth_ok("node remove node03")?
            .expect_text(&[ROTATION_HINT])?;
        let old_keyrings = keyrings(third)?;
        let [old_aegis_keyring, _] = &old_keyrings;
        let old_sealer = Sealer::new(*old_aegis_keyring.current());
        destroy(third, machines)?;
        wait::until_ok("status warns", 60, || {
            second
                .hearth("status")
                .run()?
                .expect_text(&[ROTATION_HINT, "node03"])
                .map(drop)
        })?;

        rotate_and_check_old_credentials(machines, first, second, &old_sealer)?;

        // Both remaining machines now have the same new seal keys.
        ensure!(keyrings(first)? == keyrings(second)?);
        for (new, old) in keyrings(first)?.iter().zip(&old_keyrings) {
            ensure!(new.current() != old.current(), "a seal key was not replaced");
            ensure!(new.keys().count() == 2, "expected the old key and the new one");
        }

        wait::until_ok("status no longer warns", 60, || {
            let status = second.hearth("status").ok()?;
            // The fragment matches both "rotate" and "rotation".
            ensure!(!status.to_string().contains("rotat"), "{status}");
            Ok(())
        })?;

        // Signing in and taking backups still work.
        sign_in(second, &first.password()?)?;
        let after_rotation = create_key_and_backup(second, "after", Some(&before_rotation.backup_id))?;

        // Backups from both before and after the rotation can be restored. The third machine does so in a
        // drill, a trial restore beside the running cluster. The TSIG key is a sealed secret, so a zone
        // transfer proves that a machine can decrypt it.
        for BackedUpKey { tsig_key, backup_id } in [&before_rotation, &after_rotation] {
            third.shell(&format!("{RESTORE_SCRIPT} {backup_id}")).ok()?;
            for machine in [first, second, third] {
                check_zone_transfer(machine, tsig_key)?;
            }
            third.hearth_ok(&format!("cluster backup verify {backup_id}"))?;
            destroy(third, machines)?;
        }
        Ok(())
    })
}

/// Commands for Aegis, PlasmaVMC, FlashDNS and FlareDB.
const REMOTE_COMMANDS: [&str; 4] = ["iam key list", "vm list", "dns zone list", "db list"];

/// Returns a `hearth` command that knows nothing of the machine's own context. Each `command` has a context
/// file of its own, so that each service is the first to see an old access token.
fn remote_cli(machines: &Machines, machine: &Machine, command: &str, args: &str) -> Cmd {
    let context_file = machines
        .path()
        .join(command.replace(' ', "-"))
        .join("config.toml");
    machine.hearth(args).env("HEARTH_CONFIG", context_file)
}

fn sign_in_remote_clients(machines: &Machines, first: &Machine, ca: &Path) -> Result<()> {
    let login = "login --url https://10.90.0.1:8440 --username admin --password-stdin --ca";
    for command in REMOTE_COMMANDS {
        remote_cli(machines, first, command, login)
            .arg(ca)
            .stdin(first.password()?)
            .ok()?;
    }
    Ok(())
}

/// Checks that clients with the CA file and the access tokens from before the rotation still work.
fn check_remote_clients(machines: &Machines, first: &Machine, old_ca: &Path, api_key: &str) -> Result<()> {
    let current_cas = fs::read_to_string(first.data().join("pki/ca.crt"))?;
    ensure!(
        !current_cas.contains(fs::read_to_string(old_ca)?.trim()),
        "the cluster still trusts the old CA"
    );
    for command in REMOTE_COMMANDS {
        remote_cli(machines, first, command, command).ok()?;
    }
    for address in ["10.90.0.1:8440", "10.90.0.2:8440", "10.90.0.2:8443"] {
        first
            .run("curl")
            .words("-sS --fail-with-body --noproxy * --cacert")
            .arg(old_ca)
            .arg("--oauth2-bearer")
            .arg(api_key)
            .arg(format!("https://{address}/v1/whoami"))
            .ok()?;
    }
    Ok(())
}

/// Rotates the keys, with a crash in between. An operator certificate, an access token and `old_sealer` must
/// work before the rotation, and must be useless after it.
fn rotate_and_check_old_credentials(
    machines: &Machines,
    first: &Machine,
    second: &Machine,
    old_sealer: &Sealer,
) -> Result<()> {
    // Collect credentials that depend on the old keys, and show that they work.
    let pki = first.data().join("pki");
    let certificate = machines.path().join("old.pem");
    let certificate_and_key = [fs::read(pki.join("root.crt"))?, fs::read(pki.join("root.key"))?].concat();
    fs::write(&certificate, certificate_and_key)?;
    // `iam narrow` issues an access token.
    let token = json_field(first, "iam narrow admin --on root", "/access_token")?;
    let api_key = json_field(first, "iam key create ci", "/secret")?;
    let whoami = || aegis_request(second, "/v1/whoami");
    let old_credentials = || {
        [
            whoami().arg("--cert").arg(&certificate),
            whoami().arg("--oauth2-bearer").arg(&token),
        ]
    };
    for request in old_credentials() {
        request.ok()?;
    }
    ensure!(count_decryptable_records(old_sealer, first)? > 0);
    let old_ca = machines.path().join("old-ca.crt");
    fs::copy(pki.join("ca.crt"), &old_ca)?;
    sign_in_remote_clients(machines, first, &old_ca)?;

    // Start the rotation, and follow it to its end.
    interrupt_rotation(first, second, &api_key)?;
    first.hearth_ok("cluster rotate-keys")?.expect_text(&["TSIG"])?;

    // The old credentials no longer work.
    for request in old_credentials() {
        request.expect_failure()?;
    }
    ensure!(
        count_decryptable_records(old_sealer, first)? == 0,
        "the old seal key still decrypts records"
    );
    check_remote_clients(machines, first, &old_ca, &api_key)
}
