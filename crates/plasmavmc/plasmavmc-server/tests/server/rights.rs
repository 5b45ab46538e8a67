//! Who may do what: every operation of the committed OpenAPI description against every kind of caller, on the real
//! router. An operation that is not in the picture fails the test.

use std::time::{Duration, SystemTime};

use hearth_service::client::{ChannelOptions, channel};
use iam_client::{Node, Role};
use plasmavmc_client::agent::agent_hub_client::AgentHubClient;
use plasmavmc_client::agent::{AgentMessage, Hello, NodeStatus, agent_message};

use crate::harness::Cluster;

/// A request that a permitted caller gets an answer to other than 401, 403 and "no such project".
fn request(operation: &str) -> (&'static str, Option<&'static str>) {
    match operation {
        "start_exec" => ("", Some(r#"{"command": ["true"]}"#)),
        "read_guest_file" | "write_guest_file" => ("?path=/a", None),
        "get_guest"
        | "get_exec"
        | "kill_exec"
        | "get_vm_metrics"
        | "get_node_metrics"
        | "scrape_project_metrics"
        | "scrape_cluster_metrics" => ("", None),
        id if id.contains("_trash") => ("", None),
        "trace_packet" => ("?from=a&to=b&traffic=none", None),
        "explain_creation" => ("", Some(r#"{"name": "x", "image": "none"}"#)),
        "create_vm_snapshot" | "clone_vm" => ("", Some(r#"{"name": "x"}"#)),
        "list_vm_snapshots" | "get_vm_snapshot" | "delete_vm_snapshot" | "roll_back_vm" => ("", None),
        "create_group" => ("", Some(r#"{"name": "X", "rule": "apart"}"#)),
        "create_network" => ("", Some(r#"{"name": "X", "subnet": "10.0.0.0/24"}"#)),
        "dry_run_plasmavmc" => ("", Some(r#"{"requests": [{"method": "GET", "path": "/"}]}"#)),
        "update_volume" | "add_nic" | "update_nic" | "update_network" => ("", Some("{}")),
        "list_nics" | "get_nic" | "remove_nic" => ("", None),
        "create_bridged_network" => ("", Some(r#"{"name": "X", "config": {}}"#)),
        "update_bridged_network" | "update_overlay" => ("", Some("{}")),
        id if id.contains("_bridged_network") || id == "get_overlay" => ("", None),
        "create_device_mapping" => ("", Some(r#"{"name": "X", "config": {}}"#)),
        "update_device_mapping" | "import_vm" => ("", Some("{}")),
        id if id.contains("_device_mapping") || id == "export_vm" => ("", None),
        "create_ip_pool" => ("", Some(r#"{"name": "X", "ranges": []}"#)),
        "create_floating_ip" => ("", Some(r#"{"name": "X"}"#)),
        "attach_floating_ip" => ("", Some(r#"{"vm": "ghost"}"#)),
        "create_port_forward" => ("", Some(r#"{"protocol": "tcp", "port": 0, "vm": "ghost"}"#)),
        "create_load_balancer" => ("", Some(r#"{"name": "X", "selector": {}, "listeners": []}"#)),
        "update_ip_pool" | "update_floating_ip" | "update_load_balancer" | "set_network_quota" => {
            ("", Some("{}"))
        }
        id if [
            "_ip_pool",
            "_floating_ip",
            "_port_forward",
            "_load_balancer",
            "_network_quota",
        ]
        .iter()
        .any(|part| id.contains(part)) =>
        {
            ("", None)
        }
        "create_security_group" => ("", Some(r#"{"name": "X"}"#)),
        "change_security_rules" => ("", Some("{}")),
        "set_vm_security_groups" => ("", Some(r#"{"groups": []}"#)),
        "create_volume" => ("", Some(r#"{"name": "X", "size_bytes": 1048576}"#)),
        "create_project_image" => ("", Some(r#"{"name": "new", "vm": "ghost"}"#)),
        "download_project_image" => ("", Some(r#"{"name": "new"}"#)),
        "upload_volume" => ("", Some("abc")),
        "attach_volume" => ("", Some(r#"{"vm": "ghost"}"#)),
        "resize_volume" => ("", Some(r#"{"size_bytes": 1048576}"#)),
        "move_volume" | "move_root_disk" | "set_replication" => ("", Some("{}")),
        "list_storage_pools" | "get_replication" | "delete_replication" | "run_replication"
        | "fail_over_vm" => ("", None),
        "update_vm" | "set_quota" | "update_node" | "adopt_orphan" => ("", Some("{}")),
        "set_maintenance" => ("", Some(r#"{"enabled": false}"#)),
        "rescue_vm" | "insert_cdrom" => ("", Some(r#"{"image": "none"}"#)),
        "create_vm" => ("", Some(r#"{"name": "x", "image": "none"}"#)),
        "import_image" | "import_project_image" => (
            "?format=raw&sha256=ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad",
            Some("abc"),
        ),
        "create_backup_target" => ("", Some(r#"{"name": "X", "passphrase": "x"}"#)),
        "create_backup_schedule" => ("", Some(r#"{"name": "X", "schedule": "daily", "selection": {}}"#)),
        "create_cluster_backup" => ("", Some("{}")),
        "set_cluster_backup_schedule" => ("", Some(r#"{"schedule": "daily"}"#)),
        id if id.contains("_cluster_backup") || id == "get_cluster_restore" => ("", None),
        "create_backup" => ("", Some(r#"{"vm": "ghost"}"#)),
        "update_backup_target" | "update_backup_schedule" | "restore_backup" | "verify_backup" => {
            ("", Some("{}"))
        }
        // Who may follow is told what is wrong; the right question would be answered for minutes.
        "follow_events" => ("?after=tomorrow", None),
        "list_vms"
        | "list_usage"
        | "list_backup_targets"
        | "get_backup_target"
        | "delete_backup_target"
        | "check_backup_target"
        | "collect_backup_garbage"
        | "list_project_backup_targets"
        | "list_backup_schedules"
        | "get_backup_schedule"
        | "delete_backup_schedule"
        | "run_backup_schedule"
        | "list_backups"
        | "get_backup"
        | "download_backup"
        | "delete_backup"
        | "cancel_backup_job"
        | "get_vm"
        | "delete_vm"
        | "start_vm"
        | "stop_vm"
        | "reset_vm"
        | "reboot_vm"
        | "pause_vm"
        | "migrate_vm"
        | "resume_vm"
        | "unrescue_vm"
        | "eject_cdrom"
        | "open_console"
        | "open_vnc"
        | "back_up_vm"
        | "list_images"
        | "list_catalog_images"
        | "get_image"
        | "delete_image"
        | "list_project_images"
        | "get_project_image"
        | "delete_project_image"
        | "publish_image"
        | "unpublish_image"
        | "list_nodes"
        | "get_node"
        | "get_node_host"
        | "get_maintenance"
        | "delete_node"
        | "list_node_vms"
        | "list_orphans"
        | "delete_orphan"
        | "get_quota"
        | "list_operations"
        | "get_operation"
        | "cancel_operation"
        | "list_cluster_operations"
        | "get_cluster_operation"
        | "cancel_cluster_operation"
        | "list_groups"
        | "get_group"
        | "delete_group"
        | "explain_vm"
        | "list_volumes"
        | "get_volume"
        | "download_volume"
        | "delete_volume"
        | "detach_volume"
        | "list_security_groups"
        | "get_security_group"
        | "delete_security_group"
        | "list_networks"
        | "get_network"
        | "delete_network" => ("", None),
        other => {
            panic!("the operation `{other}` is new: say here how to call it, and renew the picture below")
        }
    }
}

/// The status, and what is not found.
fn verdict(status: u16, body: &str) -> String {
    let missing =
        |kind: &str| body.contains(&format!("\"message\":\"{kind} `")) && body.contains("not found");
    let what = match status {
        404 if body.contains("no project") => "project",
        404 if missing("VM") => "vm",
        404 if missing("image") => "image",
        404 if missing("placement group") || missing("security group") => "group",
        404 if missing("network") => "network",
        404 if missing("volume") => "volume",
        404 if missing("node") => "node",
        404 if missing("operation") => "operation",
        404 => "it",
        _ => "",
    };
    if what.is_empty() {
        status.to_string()
    } else {
        format!("{status}-{what}")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_operation_answers_every_kind_of_caller_as_drawn() {
    let cluster = Cluster::start().await;
    let (server, _, _) = cluster.ready().await;
    let default = cluster
        .world
        .authorizer()
        .project(&"default".parse().unwrap())
        .unwrap()
        .id;
    let other = cluster.world.project("other").unwrap();
    let expired = {
        let user = cluster.world.user("late").unwrap();
        cluster.world.bind(user, Role::Admin, Node::Root);
        cluster
            .world
            .token_at(user, SystemTime::now() - Duration::from_secs(86_400))
            .unwrap()
    };
    let callers = [
        ("none", None),
        ("expired", Some(expired)),
        (
            "viewer",
            Some(cluster.user("vic", Role::Viewer, Node::Project(default))),
        ),
        (
            "operator",
            Some(cluster.user("olga", Role::Operator, Node::Project(default))),
        ),
        (
            "admin",
            Some(cluster.user("ada", Role::Admin, Node::Project(default))),
        ),
        (
            "stranger",
            Some(cluster.user("sam", Role::Operator, Node::Project(other))),
        ),
        ("root", Some(cluster.user("rita", Role::Admin, Node::Root))),
    ];
    let http = reqwest::Client::builder()
        .tls_backend_preconfigured(rustls::ClientConfig::clone(
            &plasmavmc_client::tls_from_ca(cluster.ca_pem().as_bytes()).unwrap(),
        ))
        .build()
        .unwrap();
    let openapi: serde_json::Value = serde_json::from_str(&plasmavmc_server::openapi_json()).unwrap();
    let mut picture = format!("{:16}", "");
    for (caller, _) in &callers {
        picture += &format!(" {caller:11}");
    }
    for (path, methods) in openapi["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let id = operation["operationId"].as_str().unwrap();
            let (query, body) = request(id);
            picture = format!("{}\n{id:16}", picture.trim_end());
            for (_, token) in &callers {
                let path = path
                    .replace("{project}", "default")
                    .replace("{vm}", "ghost")
                    .replace("{snapshot}", "ghost")
                    .replace("{drive}", "1")
                    .replace("{group}", "ghost")
                    .replace("{target}", "ghost")
                    .replace("{backup}", "ghost")
                    .replace("{schedule}", "ghost")
                    .replace("{volume}", "ghost")
                    .replace("{network}", "ghost")
                    .replace("{index}", "1")
                    .replace("{mapping}", "ghost")
                    .replace("{pool}", "ghost")
                    .replace("{address}", "192.0.2.1")
                    .replace("{floating_ip}", "ghost")
                    .replace("{protocol}/{port}", "tcp/1")
                    .replace("{load_balancer}", "ghost")
                    .replace("{pid}", "1")
                    .replace("{node}", "ghost")
                    .replace("{orphan}", "ghost")
                    .replace("{item}", "ghost")
                    .replace("{operation}", "ghost")
                    .replace("{name}", if id.starts_with("import_") { "abc" } else { "ghost" });
                let url = format!("https://{}{path}{query}", server.address);
                let mut call = http.request(method.to_uppercase().parse().unwrap(), url);
                if let Some(body) = body {
                    call = call.header("content-type", "application/json").body(body);
                }
                if let Some(token) = token {
                    call = call.bearer_auth(token);
                }
                let answer = call.send().await.unwrap();
                let status = answer.status().as_u16();
                let verdict = verdict(status, &answer.text().await.unwrap());
                picture += &format!(" {verdict:11}");
            }
        }
    }
    expect_test::expect![[r#"
                         none        expired     viewer      operator    admin       stranger    root
        list_backup_targets 401         401         403         403         403         403         200
        create_backup_target 401         401         403         403         403         403         400
        get_backup_target 401         401         403         403         403         403         404-it
        delete_backup_target 401         401         403         403         403         403         404-it
        update_backup_target 401         401         403         403         403         403         404-it
        check_backup_target 401         401         403         403         403         403         404-it
        collect_backup_garbage 401         401         403         403         403         403         404-it
        list_bridged_networks 401         401         403         403         403         403         200
        create_bridged_network 401         401         403         403         403         403         400
        get_bridged_network 401         401         403         403         403         403         404-it
        update_bridged_network 401         401         403         403         403         403         400
        delete_bridged_network 401         401         403         403         403         403         404-it
        cancel_cluster_backup 401         401         403         403         403         403         404-it
        set_cluster_backup_schedule 401         401         403         403         403         403         412
        delete_cluster_backup_schedule 401         401         403         403         403         403         404-it
        get_cluster_backup_status 401         401         403         403         403         403         200
        list_cluster_backups 401         401         403         403         403         403         200
        create_cluster_backup 401         401         403         403         403         403         412
        get_cluster_backup 401         401         403         403         403         403         404-it
        delete_cluster_backup 401         401         403         403         403         403         404-it
        verify_cluster_backup 401         401         403         403         403         403         404-it
        get_cluster_restore 401         401         403         403         403         403         404-it
        list_device_mappings 401         401         403         403         403         403         200
        create_device_mapping 401         401         403         403         403         403         400
        get_device_mapping 401         401         403         403         403         403         404-it
        update_device_mapping 401         401         403         403         403         403         404-it
        delete_device_mapping 401         401         403         403         403         403         404-it
        dry_run_plasmavmc 401         401         200         200         200         200         200
        list_catalog_images 401         401         200         200         200         200         200
        list_images      401         401         200         200         200         200         200
        get_image        401         401         404-image   404-image   404-image   404-image   404-image
        import_image     401         401         403         403         403         403         200
        delete_image     401         401         403         403         403         403         404-image
        list_ip_pools    401         401         403         403         403         403         200
        create_ip_pool   401         401         403         403         403         403         400
        get_ip_pool      401         401         403         403         403         403         404-it
        delete_ip_pool   401         401         403         403         403         403         404-it
        update_ip_pool   401         401         403         403         403         403         404-it
        release_ip_pool_address 401         401         403         403         403         403         404-it
        scrape_cluster_metrics 401         401         403         403         403         403         200
        list_nodes       401         401         403         403         403         403         200
        get_node         401         401         403         403         403         403         404-node
        delete_node      401         401         403         403         403         403         404-node
        update_node      401         401         403         403         403         403         404-node
        get_node_host    401         401         403         403         403         403         404-node
        get_maintenance  401         401         403         403         403         403         404-node
        set_maintenance  401         401         403         403         403         403         404-node
        get_node_metrics 401         401         403         403         403         403         404-node
        list_storage_pools 401         401         403         403         403         403         404-node
        list_node_vms    401         401         403         403         403         403         404-node
        list_cluster_operations 401         401         403         403         403         403         200
        get_cluster_operation 401         401         403         403         403         403         404-operation
        cancel_cluster_operation 401         401         403         403         403         403         404-operation
        list_orphans     401         401         403         403         403         403         200
        delete_orphan    401         401         403         403         403         403         404-it
        adopt_orphan     401         401         403         403         403         403         404-it
        get_overlay      401         401         403         403         403         403         200
        update_overlay   401         401         403         403         403         403         200
        cancel_backup_job 401         401         404-operation 404-operation 404-operation 404-project 404-operation
        list_backup_schedules 401         401         200         200         200         404-project 200
        create_backup_schedule 401         401         403         400         400         404-project 400
        get_backup_schedule 401         401         404-it      404-it      404-it      404-project 404-it
        delete_backup_schedule 401         401         403         404-it      404-it      404-project 404-it
        update_backup_schedule 401         401         403         404-it      404-it      404-project 404-it
        run_backup_schedule 401         401         403         404-it      404-it      404-project 404-it
        list_project_backup_targets 401         401         200         200         200         404-project 200
        list_backups     401         401         200         200         200         404-project 200
        create_backup    401         401         403         404-vm      404-vm      404-project 404-vm
        get_backup       401         401         404-it      404-it      404-it      404-project 404-it
        delete_backup    401         401         403         404-it      404-it      404-project 404-it
        download_backup  401         401         403         404-it      404-it      404-project 404-it
        restore_backup   401         401         403         404-it      404-it      404-project 404-it
        verify_backup    401         401         403         404-it      404-it      404-project 404-it
        list_project_bridged_networks 401         401         200         200         200         404-project 200
        list_project_device_mappings 401         401         200         200         200         404-project 200
        follow_events    401         401         400         400         400         404-project 400
        explain_creation 401         401         403         400         400         404-project 400
        list_floating_ips 401         401         200         200         200         404-project 200
        create_floating_ip 401         401         403         400         400         404-project 400
        get_floating_ip  401         401         404-it      404-it      404-it      404-project 404-it
        delete_floating_ip 401         401         403         404-it      404-it      404-project 404-it
        update_floating_ip 401         401         403         404-it      404-it      404-project 404-it
        attach_floating_ip 401         401         403         404-it      404-it      404-project 404-it
        detach_floating_ip 401         401         403         404-it      404-it      404-project 404-it
        list_port_forwards 401         401         404-it      404-it      404-it      404-project 404-it
        create_port_forward 401         401         403         400         400         404-project 400
        delete_port_forward 401         401         403         404-it      404-it      404-project 404-it
        list_groups      401         401         200         200         200         404-project 200
        create_group     401         401         403         400         400         404-project 400
        get_group        401         401         404-group   404-group   404-group   404-project 404-group
        delete_group     401         401         403         404-group   404-group   404-project 404-group
        download_project_image 401         401         403         400         400         404-project 400
        list_project_images 401         401         200         200         200         404-project 200
        create_project_image 401         401         403         404-vm      404-vm      404-project 404-vm
        get_project_image 401         401         404-image   404-image   404-image   404-project 404-image
        import_project_image 401         401         403         200         200         404-project 200
        delete_project_image 401         401         403         404-image   404-image   404-project 404-image
        publish_image    401         401         403         403         403         404-project 404-image
        unpublish_image  401         401         403         403         403         404-project 404-image
        list_project_ip_pools 401         401         200         200         200         404-project 200
        list_load_balancers 401         401         200         200         200         404-project 200
        create_load_balancer 401         401         403         400         400         404-project 400
        get_load_balancer 401         401         404-it      404-it      404-it      404-project 404-it
        delete_load_balancer 401         401         403         404-it      404-it      404-project 404-it
        update_load_balancer 401         401         403         404-it      404-it      404-project 404-it
        scrape_project_metrics 401         401         200         200         200         404-project 200
        get_network_quota 401         401         200         200         200         404-project 200
        set_network_quota 401         401         403         403         403         403         200
        trace_packet     401         401         400         400         400         404-project 400
        list_networks    401         401         200         200         200         404-project 200
        create_network   401         401         403         400         400         404-project 400
        get_network      401         401         404-network 404-network 404-network 404-project 404-network
        delete_network   401         401         403         404-network 404-network 404-project 404-network
        update_network   401         401         403         404-network 404-network 404-project 404-network
        list_operations  401         401         200         200         200         404-project 200
        get_operation    401         401         404-operation 404-operation 404-operation 404-project 404-operation
        cancel_operation 401         401         404-operation 404-operation 404-operation 404-project 404-operation
        get_quota        401         401         200         200         200         404-project 200
        set_quota        401         401         403         403         403         403         200
        list_security_groups 401         401         200         200         200         404-project 200
        create_security_group 401         401         403         400         400         404-project 400
        get_security_group 401         401         404-group   404-group   404-group   404-project 404-group
        delete_security_group 401         401         403         404-group   404-group   404-project 404-group
        change_security_rules 401         401         403         404-group   404-group   404-project 404-group
        list_trash       401         401         200         200         200         404-project 200
        get_trash_item   401         401         404-it      404-it      404-it      404-project 404-it
        purge_trash_item 401         401         403         404-it      404-it      404-project 404-it
        restore_trash_item 401         401         403         404-it      404-it      404-project 404-it
        list_usage       401         401         200         200         200         404-project 200
        import_vm        401         401         403         400         400         404-project 400
        list_vms         401         401         200         200         200         404-project 200
        create_vm        401         401         403         400         400         404-project 400
        get_vm           401         401         404-vm      404-vm      404-vm      404-project 404-vm
        delete_vm        401         401         403         404-vm      404-vm      404-project 404-vm
        update_vm        401         401         403         404-vm      404-vm      404-project 404-vm
        back_up_vm       401         401         403         404-vm      404-vm      404-project 404-vm
        insert_cdrom     401         401         403         404-vm      404-vm      404-project 404-vm
        eject_cdrom      401         401         403         404-vm      404-vm      404-project 404-vm
        clone_vm         401         401         403         404-vm      404-vm      404-project 404-vm
        open_console     401         401         403         404-vm      404-vm      404-project 404-vm
        start_exec       401         401         403         404-vm      404-vm      404-project 404-vm
        get_exec         401         401         403         404-vm      404-vm      404-project 404-vm
        kill_exec        401         401         403         404-vm      404-vm      404-project 404-vm
        explain_vm       401         401         403         404-vm      404-vm      404-project 404-vm
        export_vm        401         401         403         404-vm      404-vm      404-project 404-vm
        read_guest_file  401         401         403         404-vm      404-vm      404-project 404-vm
        write_guest_file 401         401         403         404-vm      404-vm      404-project 404-vm
        get_guest        401         401         404-vm      404-vm      404-vm      404-project 404-vm
        get_vm_metrics   401         401         404-vm      404-vm      404-vm      404-project 404-vm
        migrate_vm       401         401         403         404-vm      404-vm      404-project 404-vm
        move_root_disk   401         401         403         404-vm      404-vm      404-project 404-vm
        list_nics        401         401         404-vm      404-vm      404-vm      404-project 404-vm
        add_nic          401         401         403         404-vm      404-vm      404-project 404-vm
        get_nic          401         401         404-vm      404-vm      404-vm      404-project 404-vm
        remove_nic       401         401         403         404-vm      404-vm      404-project 404-vm
        update_nic       401         401         403         404-vm      404-vm      404-project 404-vm
        pause_vm         401         401         403         404-vm      404-vm      404-project 404-vm
        reboot_vm        401         401         403         404-vm      404-vm      404-project 404-vm
        get_replication  401         401         404-vm      404-vm      404-vm      404-project 404-vm
        set_replication  401         401         403         404-vm      404-vm      404-project 404-vm
        delete_replication 401         401         403         404-vm      404-vm      404-project 404-vm
        fail_over_vm     401         401         403         404-vm      404-vm      404-project 404-vm
        run_replication  401         401         403         404-vm      404-vm      404-project 404-vm
        rescue_vm        401         401         403         404-vm      404-vm      404-project 404-vm
        reset_vm         401         401         403         404-vm      404-vm      404-project 404-vm
        resume_vm        401         401         403         404-vm      404-vm      404-project 404-vm
        set_vm_security_groups 401         401         403         404-vm      404-vm      404-project 404-vm
        list_vm_snapshots 401         401         404-vm      404-vm      404-vm      404-project 404-vm
        create_vm_snapshot 401         401         403         404-vm      404-vm      404-project 404-vm
        get_vm_snapshot  401         401         404-vm      404-vm      404-vm      404-project 404-vm
        delete_vm_snapshot 401         401         403         404-vm      404-vm      404-project 404-vm
        roll_back_vm     401         401         403         404-vm      404-vm      404-project 404-vm
        start_vm         401         401         403         404-vm      404-vm      404-project 404-vm
        stop_vm          401         401         403         404-vm      404-vm      404-project 404-vm
        unrescue_vm      401         401         403         404-vm      404-vm      404-project 404-vm
        open_vnc         401         401         403         404-vm      404-vm      404-project 404-vm
        list_volumes     401         401         200         200         200         404-project 200
        create_volume    401         401         403         400         400         404-project 400
        get_volume       401         401         404-volume  404-volume  404-volume  404-project 404-volume
        delete_volume    401         401         403         404-volume  404-volume  404-project 404-volume
        update_volume    401         401         403         404-volume  404-volume  404-project 404-volume
        attach_volume    401         401         403         404-volume  404-volume  404-project 404-volume
        download_volume  401         401         403         404-volume  404-volume  404-project 404-volume
        upload_volume    401         401         403         404-volume  404-volume  404-project 404-volume
        detach_volume    401         401         403         404-volume  404-volume  404-project 404-volume
        move_volume      401         401         403         404-volume  404-volume  404-project 404-volume
        resize_volume    401         401         403         404-volume  404-volume  404-project 404-volume
    "#]]
    .assert_eq(&(picture.trim_end().to_owned() + "\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_speaks_for_itself_only() {
    let cluster = Cluster::start().await;
    let (server, client, _) = cluster.ready().await;
    let hello = |node: &str| AgentMessage {
        kind: Some(agent_message::Kind::Hello(Hello {
            node: node.to_owned(),
            incarnation: "one".to_owned(),
            protocol_min: 1,
            protocol_max: 1,
            status: Some(NodeStatus {
                network_mode: "user".to_owned(),
                ..NodeStatus::default()
            }),
            ..Hello::default()
        })),
    };
    let end = async |identity: &str, node: &str| {
        let hub = channel(
            &server.endpoint(),
            Some(&cluster.identity(identity)),
            &ChannelOptions::default(),
        );
        // The stream stays open from this side until the hub ends it.
        let messages =
            futures::StreamExt::chain(futures::stream::iter([hello(node)]), futures::stream::pending());
        let mut answers = match AgentHubClient::new(hub.unwrap()).session(messages).await {
            Ok(answers) => answers.into_inner(),
            Err(status) => return status.code(),
        };
        match answers.message().await {
            Ok(Some(_)) => tonic::Code::Ok,
            Ok(None) => panic!("the stream ended without a word"),
            Err(status) => status.code(),
        }
    };
    assert_eq!(end("node/node01", "node02").await, tonic::Code::InvalidArgument);
    assert_eq!(
        end("service/aegis", "node02").await,
        tonic::Code::PermissionDenied
    );
    assert!(
        client.list_nodes().await.unwrap().items.is_empty(),
        "a refused hello registers nothing"
    );
    assert_eq!(end("node/node01", "node01").await, tonic::Code::Ok);
    assert_eq!(client.list_nodes().await.unwrap().items.len(), 1);
}
