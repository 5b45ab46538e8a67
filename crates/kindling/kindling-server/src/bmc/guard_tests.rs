//! A stored BMC password is sent only to the BMC for which it was entered.

use serde_json::{Value, json};

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stored_password_is_bound_to_its_machine_address_and_trust() {
    let chainfire = access_test::Chainfire::start().await;
    let sealer = hearth_seal::Sealer::new([7; 32]);
    // A restore drill is a trial copy of a cluster, and never contacts a BMC. The test uses that mode, so the
    // error "restore drill" means that a request has passed every other check.
    let is_drill = true;
    let bmcs = Bmcs::new(
        &chainfire.client("service/kindling"),
        sealer,
        &chainfire.tasks,
        is_drill,
    );

    // Store the machine's BMC directly, because registering it would need a login.
    let unused_address = || format!("https://127.0.0.1:{}", test_env::reserve_port().unwrap());
    let address = unused_address();
    let other_address = unused_address();
    let machine: Mac = "525400000007".parse().unwrap();
    let record = BmcRecord {
        v: VERSION,
        address: address.clone(),
        trust: Trust::Fingerprint("ab".repeat(32)),
        username: "root".into(),
        sealed_password: bmcs
            .sealer
            .seal(&seal_context(&machine, &address), "secret")
            .unwrap(),
        auth: serde_json::from_value(json!("auto")).unwrap(),
        system: "/redfish/v1/Systems/1".into(),
        model: String::new(),
        serial: String::new(),
    };
    let put = |_: Option<BmcRecord>| Ok::<_, ApiError>((Update::Put(record.clone()), ()));
    bmcs.table.update(&machine.to_string(), put).await.unwrap();

    // A new address or fingerprint needs the password again; a new user name does not.
    let update_error = async |update: Value| {
        let update = serde_json::from_value(update).unwrap();
        bmcs.update(machine.clone(), update).await.err().unwrap().message
    };
    for (update, reason) in [
        (json!({"address": other_address}), "requires the password"),
        (json!({"fingerprint": "cd".repeat(32)}), "requires the password"),
        (json!({"username": "other"}), "restore drill"),
        (
            json!({"address": other_address, "password": "new"}),
            "restore drill",
        ),
    ] {
        let message = update_error(update).await;
        assert!(message.contains(reason), "{message}");
    }

    // A second registration cannot replace the record.
    for (mac, reason) in [
        ("525400000007", "already has a BMC"),
        ("525400000008", "restore drill"),
    ] {
        let request = json!({
            "machine": mac.parse::<Mac>().unwrap(), "address": other_address,
            "username": "root", "password": "new", "auth": "auto",
        });
        let error = bmcs
            .create(serde_json::from_value(request).unwrap())
            .await
            .err()
            .unwrap();
        assert!(error.message.contains(reason), "{}", error.message);
    }

    // The password decrypts only for the machine and address that it was stored with.
    assert_eq!(bmcs.password(&machine, &record).unwrap().0, "secret");
    assert!(bmcs.password(&"525400000008".parse().unwrap(), &record).is_err());
    let moved = BmcRecord {
        address: other_address,
        ..record.clone()
    };
    assert!(bmcs.password(&machine, &moved).is_err());
}
