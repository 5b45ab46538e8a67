//! Tests that volumes move with their VM and change pool or class in place, and that VM replication can be
//! managed.
//!
//! Covers: sdk/, terraform/

use anyhow::{Result, ensure};
use hearth_tests::Platform;
use serde_json::json;

use super::tofu::{self, Tofu};
use super::{check_actions, check_cli_values_in, import_blocks, read_configuration};

#[test]
fn opentofu_moves_and_replicates_disks() -> Result<()> {
    if test_env::requires_full("moving and replicating disks with OpenTofu") {
        return Ok(());
    }
    let Some(mirror) = tofu::install()? else {
        return Ok(());
    };
    Platform::scenario(&[], |platform| {
        // Besides the default pool, each node gets the storage pool `fast`.
        platform.hearth("cluster init --nodes 2").ok()?;
        let pool = platform.data().join("fast");
        std::fs::create_dir(&pool)?;
        std::fs::write(pool.join(".hearth-pool"), "")?;
        platform.hearth("config set agent.pools.fast").arg(pool).ok()?;
        platform.up("--nodes 2 --no-first-vm")?;
        let tofu = Tofu::init(
            platform,
            &mirror,
            "storage",
            &[("main.tf", &read_configuration("storage/main.tf")?)],
        )?;
        tofu.converge()?;

        // `changed` moves the VM and the volume `data` to `fast`, makes the volume `log` shared, and sets the
        // replication interval.
        tofu.write("changed.auto.tfvars", "changed = true")?;
        check_actions(
            &tofu.converge()?,
            &[("update", "vm.db volume.data volume.log vm_replication.db")],
        )?;

        // Changes made outside Terraform are reverted.
        platform.hearth("vm replication delete db").ok()?;
        platform.hearth("volume move data --pool default --wait").ok()?;
        check_actions(
            &tofu.converge()?,
            &[("update", "volume.data"), ("create", "vm_replication.db")],
        )?;
        let checks = [
            ("vm show db", "/pool", json!("fast")),
            ("vm show db", "/replication/interval_s", json!(300)),
            ("volume show data", "/pool", json!("fast")),
            ("volume show log", "/class", json!("shared")),
        ];
        check_cli_values_in(platform, "default", &checks)?;

        // The replication can be imported after Terraform has forgotten it.
        tofu.command("state rm hearth_vm_replication.db").ok()?;
        tofu.write(
            "imports.tf",
            &import_blocks(&[("hearth_vm_replication.db", "default/db")])?,
        )?;
        check_actions(&tofu.converge()?, &[("import", "vm_replication.db")])?;
        tofu.command("destroy -auto-approve").ok()?;
        ensure!(platform.json("vm list")? == json!([]));
        Ok(())
    })
}
