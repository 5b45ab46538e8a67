//! Database keys and DNS records that the soak test changes before each fault and verifies afterwards.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::api::Api;
use super::polling::{TIMEOUT_S, poll};
use crate::machines::Machine;

const DNS_PORT: u16 = 5300;
const NOERROR: u8 = 0;
const NXDOMAIN: u8 = 3;
/// Positions in a DNS header. Only the low byte of the answer count is read.
const RCODE_OFFSET: usize = 3;
const ANSWER_COUNT_OFFSET: usize = 7;
const RCODE_MASK: u8 = 0x0f;
/// Bytes of an answer before its address: a compressed name, the type, class, TTL and length (RFC 1035,
/// 4.1.3).
const ANSWER_PREFIX_BYTES: usize = 12;

/// The record of round N has this address plus N.
const BASE_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
const ZONE: &str = "soak.test";
/// FlareDB, the database service, splits each database into separate key ranges for the modes `raw` and
/// `txn`, and spreads the ranges over its stores. Several databases and both modes therefore reach several
/// stores.
const DATABASES: [&str; 2] = ["soak-a", "soak-b"];

/// The expected database keys and DNS records. A value of `None` means that the entry was deleted.
#[derive(Default)]
pub(super) struct Records {
    round: u32,
    /// The values, by the key's API path.
    keys: BTreeMap<String, Option<String>>,
    /// The A records, by DNS name.
    addresses: BTreeMap<String, Option<Ipv4Addr>>,
}

impl Records {
    pub(super) fn create(api: &Api) -> Result<Records> {
        api.post("zones", &json!({ "name": ZONE, "project": "default" }))?;
        for name in DATABASES {
            api.post("databases", &json!({ "name": name, "project": "default" }))?;
        }
        Ok(Records::default())
    }

    /// Waits until the databases accept requests. The gateway of an earlier release learns of a new database
    /// only after the create request has returned.
    pub(super) fn wait_until_served(api: &Api) -> Result<()> {
        for name in DATABASES {
            // Any request will do. This one changes nothing, because the key does not exist yet.
            poll(TIMEOUT_S, || api.delete(&format!("databases/{name}/keys/k0")))?;
        }
        Ok(())
    }

    /// Runs one round of changes that add, overwrite and delete keys and records.
    pub(super) fn change(&mut self, api: &Api) -> Result<()> {
        self.round += 1;
        let round = self.round;
        // Round N overwrites key 0, and adds key N and record N. Every third round also deletes what the
        // previous one added.
        let deletes_previous = round.is_multiple_of(3);
        let previous = round - 1;
        for (database, mode) in DATABASES.iter().flat_map(|name| [(name, "raw"), (name, "txn")]) {
            let path_of = |key: u32| format!("databases/{database}/keys/k{key}?mode={mode}");
            for path in [path_of(0), path_of(round)] {
                api.put_bytes(&path, round.to_string().as_bytes())?;
                self.keys.insert(path, Some(round.to_string()));
            }
            if deletes_previous {
                let path = path_of(previous);
                api.delete(&path)?;
                self.keys.insert(path, None);
            }
        }

        let address = Ipv4Addr::from(BASE_ADDRESS.to_bits() + round);
        api.post(
            &format!("zones/{ZONE}/records"),
            &json!({ "name": format!("r{round}.{ZONE}"), "type": "A", "data": address }),
        )?;
        self.addresses.insert(format!("r{round}.{ZONE}"), Some(address));
        if deletes_previous {
            api.delete(&format!("zones/{ZONE}/records/r{previous}.{ZONE}/A"))?;
            self.addresses.insert(format!("r{previous}.{ZONE}"), None);
        }
        Ok(())
    }

    /// Compares the keys and records with the model. A key is retried while the database is unavailable, but
    /// a wrong value fails at once.
    pub(super) fn check(&self, api: &Api, name_server: &Machine) -> Result<()> {
        for (path, expected) in &self.keys {
            let actual = poll(TIMEOUT_S, || read_key(api, path)).context("a database key cannot be read")?;
            ensure!(
                actual == *expected,
                "wrong database key: {path} is {actual:?} instead of {expected:?}"
            );
        }
        for (name, expected) in &self.addresses {
            poll(TIMEOUT_S, || {
                let actual = resolve(name_server, name)?;
                ensure!(
                    actual == *expected,
                    "wrong DNS record: {name} is {actual:?} instead of {expected:?}"
                );
                Ok(())
            })?;
        }
        Ok(())
    }
}

/// Returns `None` if the key does not exist.
fn read_key(api: &Api, path: &str) -> Result<Option<String>> {
    let response = api.call("GET", path, &Value::Null)?;
    if response.status == 404 {
        return Ok(None);
    }
    Ok(Some(String::from_utf8(response.bytes()?)?))
}

/// Resolves the first A record of `name` at the machine's own name server. The query is built by hand,
/// because running `dig` would cost more than the step that is being checked.
pub(super) fn resolve(machine: &Machine, name: &str) -> Result<Option<Ipv4Addr>> {
    // The header: id 1, no flags, one question.
    let mut query = vec![0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(label.len().try_into()?);
        query.extend(label.bytes());
    }
    // The root label, type A, class IN.
    query.extend([0, 0, 1, 0, 1]);

    let socket = machine.udp_socket()?;
    socket.set_read_timeout(Some(Duration::from_secs(2)))?;
    socket.send_to(&query, (Ipv4Addr::LOCALHOST, DNS_PORT))?;
    let mut response = [0; 512];
    socket
        .recv(&mut response)
        .context("the name server does not respond")?;

    let code = response[RCODE_OFFSET] & RCODE_MASK;
    let answers = response[ANSWER_COUNT_OFFSET];
    ensure!(
        code == NOERROR || code == NXDOMAIN,
        "the name server fails: code {code} for {name}"
    );
    if answers == 0 {
        return Ok(None);
    }
    // The response repeats the query's header and question, and the first answer follows them.
    let start = query.len() + ANSWER_PREFIX_BYTES;
    let address: [u8; 4] = response[start..start + 4].try_into()?;
    Ok(Some(address.into()))
}
