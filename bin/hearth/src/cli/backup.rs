//! Arguments of `hearth backup` and `hearth backup restore`.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use hearth_types::Name;

use super::listing::Projects;
use super::values::{self, key_value_pair, size};
use super::wait::Wait;

#[derive(Subcommand)]
pub(crate) enum Backup {
    /// Back up a running or stopped VM, with its settings, volumes and firmware state, or a database
    Create {
        #[arg(required_unless_present = "database")]
        vm: Option<String>,
        /// Back up this database of the project instead of a VM
        #[arg(long, conflicts_with_all = ["vm", "exclude_volume"])]
        database: Option<String>,
        /// Leave out this data volume (repeatable)
        #[arg(long, value_name = "VOLUME")]
        exclude_volume: Vec<String>,
        /// Backup target (default: the project's only one)
        #[arg(long)]
        target: Option<String>,
        /// A note to store with the backup
        #[arg(long)]
        description: Option<String>,
        /// Read the whole disks, not only the changes since the last backup
        #[arg(long)]
        full: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// List the project's backups, oldest first
    List {
        /// Only those on this target
        #[arg(long)]
        target: Option<String>,
        /// Only those of VMs with this name
        #[arg(long)]
        vm: Option<String>,
        /// Those of all projects (cluster administrators only)
        #[arg(long)]
        all_projects: bool,
    },
    /// Show a backup
    Show(BackupRef),
    /// List the file systems in a VM's backup, or one of their directories (needs guestfish)
    Files {
        #[command(flatten)]
        backup: BackupRef,
        /// Absolute path of a directory in the guest (default: list the file systems)
        #[arg(value_parser = parse_guest_path)]
        path: Option<String>,
        /// Read this file system, such as /dev/sdb1 (default: the guest's operating system, mounted as in its fstab)
        #[arg(long, value_name = "DEVICE", requires = "path", value_parser = parse_device)]
        filesystem: Option<String>,
    },
    /// Download a file, a directory, a raw disk or a database from a backup
    Download(Download),
    /// Delete a backup; other backups stay complete
    Delete(BackupRef),
    /// Read a backup and check its data, and optionally boot it
    Verify {
        #[command(flatten)]
        backup: BackupRef,
        /// Boot it in a temporary VM without network access, and fail unless the guest comes up
        #[arg(long)]
        boot: bool,
        /// Time to wait for the guest (default: 300s)
        #[arg(long, requires = "boot", value_name = "DURATION", value_parser = values::duration::<u32>)]
        boot_timeout: Option<u32>,
        /// Return at once instead of waiting for the result
        #[arg(long)]
        no_wait: bool,
        /// Wait for the result (the default)
        #[arg(long, conflicts_with = "no_wait")]
        wait: bool,
        /// Timeout, in seconds or such as 5m
        #[arg(long, default_value_t = 86_400, value_name = "DURATION", value_parser = values::duration::<u64>)]
        timeout: u64,
    },
    /// Cancel a backup, verification or restore that has not finished
    Cancel {
        /// Its operation, from `hearth operation list`
        operation: String,
    },
    /// Manage backup targets (directories and S3 buckets)
    #[command(subcommand)]
    Target(Target),
    /// Manage schedules of backups and snapshots, and their retention
    #[command(subcommand)]
    Schedule(Schedule),
}

#[derive(Args)]
pub(crate) struct BackupRef {
    /// The backup's ID, from `hearth backup list`
    #[arg(value_name = "BACKUP-ID")]
    pub(crate) id: String,
    /// The backup's target (default: search all)
    #[arg(long)]
    pub(crate) target: Option<String>,
    /// The ID is that of a cluster backup; use this VM of it (cluster administrators only)
    #[arg(long, value_name = "PROJECT/VM")]
    pub(crate) from_vm: Option<String>,
}

#[derive(Args)]
pub(crate) struct Download {
    #[command(flatten)]
    pub(crate) backup: BackupRef,
    /// The file to write
    pub(crate) file: PathBuf,
    /// Download this data volume as a raw disk (default: the root disk, or the database)
    #[arg(long, conflicts_with = "path")]
    pub(crate) volume: Option<String>,
    /// Download only the file at this absolute path in the guest (needs guestfish)
    #[arg(long, value_parser = parse_guest_path)]
    pub(crate) path: Option<String>,
    /// The path is a directory; write a tar archive with owners, ACLs and extended attributes
    #[arg(long, requires = "path")]
    pub(crate) tar: bool,
    /// Read this file system from `hearth backup list-files` (default: the guest's operating system, mounted as in its fstab)
    #[arg(long, value_name = "DEVICE", requires = "path", value_parser = parse_device)]
    pub(crate) filesystem: Option<String>,
    /// Replace the file if it exists
    #[arg(long)]
    pub(crate) force: bool,
}

fn parse_guest_path(text: &str) -> Result<String, &'static str> {
    if !text.starts_with('/') {
        return Err("give an absolute path with forward slashes, such as /etc/hosts or /Users");
    }
    Ok(text.to_owned())
}

fn parse_device(text: &str) -> Result<String, &'static str> {
    if !text.starts_with("/dev/") && !text.starts_with("btrfsvol:/dev/") {
        return Err("give a device that `hearth backup list-files BACKUP-ID` lists");
    }
    Ok(text.to_owned())
}

fn parse_bandwidth(text: &str) -> Result<u64, String> {
    if text == "0" {
        Ok(0)
    } else {
        size(text.strip_suffix("/s").unwrap_or(text))
    }
}

#[derive(Args)]
pub(crate) struct Bandwidth {
    /// Bytes per second that all backups together may write to the target, such as 50MiB; 0 for no limit
    #[arg(long, value_name = "SIZE", value_parser = parse_bandwidth)]
    pub(crate) upload_limit: Option<u64>,
    /// Bytes per second that restores, verifications and downloads may read from it; 0 for no limit
    #[arg(long, value_name = "SIZE", value_parser = parse_bandwidth)]
    pub(crate) download_limit: Option<u64>,
}

#[derive(Args)]
pub(crate) struct Restore {
    #[command(flatten)]
    pub(crate) backup: BackupRef,
    /// Name of the restored VM (default: its name in the backup)
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// If the VM exists, shut it down and replace its disks and settings
    #[arg(long)]
    pub(crate) overwrite: bool,
    /// Start the VM afterwards (default: only an overwritten VM that was running)
    #[arg(long)]
    pub(crate) start: bool,
    /// Leave the VM stopped afterwards
    #[arg(long, conflicts_with = "start")]
    pub(crate) no_start: bool,
    /// Use this private network instead of the one in the backup
    #[arg(long)]
    pub(crate) network: Option<String>,
    /// Use the network that all projects share instead of the one in the backup
    #[arg(long, conflicts_with = "network")]
    pub(crate) shared_network: bool,
    /// Use this security group instead of those in the backup (repeatable)
    #[arg(long)]
    pub(crate) security_group: Vec<String>,
    /// Storage class of the restored volumes (default: as in the backup)
    #[arg(long)]
    pub(crate) volume_class: Option<String>,
    /// Storage pool of new local disks (default: as in the backup)
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// Make the guest a new machine even if the original is gone; cloud-init runs its user data again
    #[arg(long)]
    pub(crate) new_identity: bool,
    /// Ignore the node labels, features, CPU model and machine type that the VM required
    #[arg(long)]
    pub(crate) any_node: bool,
    /// Restore what is intact of a damaged backup; lost ranges become zeroes, and the result lists them
    #[arg(long)]
    pub(crate) skip_damaged: bool,
    #[command(flatten)]
    pub(crate) wait: Wait,
}

#[derive(Subcommand)]
pub(crate) enum Target {
    /// Add a target: create a repository, or open the one that is there
    Create(Box<TargetCreate>),
    /// List backup targets
    List,
    /// Show a backup target
    Show { name: Name },
    /// Change the projects, bandwidth limits, passphrase or S3 credentials of a target
    Update(TargetUpdate),
    /// Check that the control plane can read and write a target
    Check { name: Name },
    /// Free the space of deleted backups now; this also happens automatically
    Gc {
        name: Name,
        #[command(flatten)]
        wait: Wait,
    },
    /// Remove a target from the cluster; its backups stay in the directory or bucket
    Delete { name: Name },
}

#[derive(Args)]
pub(crate) struct TargetCreate {
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) location: TargetLocation,
    /// Offer the target only to this project (repeatable; default: all projects)
    #[arg(long, value_name = "PROJECT")]
    pub(crate) allow_project: Vec<String>,
    #[command(flatten)]
    pub(crate) bandwidth: Bandwidth,
}

#[derive(Args)]
#[command(group(ArgGroup::new("location").required(true).args(["directory", "s3_endpoint"])))]
pub(crate) struct TargetLocation {
    /// Absolute path of a directory that all control-plane machines share
    #[arg(long, value_name = "DIR", conflicts_with_all = ["s3_bucket", "s3_prefix", "s3_region", "s3_ca_file", "s3_access_key"])]
    pub(crate) directory: Option<String>,
    /// URL of an S3-compatible service
    #[arg(long, value_name = "URL", requires_all = ["s3_bucket", "s3_access_key"])]
    pub(crate) s3_endpoint: Option<String>,
    /// Name of the bucket; it is created if needed
    #[arg(long, value_name = "BUCKET")]
    pub(crate) s3_bucket: Option<String>,
    /// Prefix of all object keys
    #[arg(long, value_name = "PREFIX")]
    pub(crate) s3_prefix: Option<String>,
    /// Region (default: us-east-1)
    #[arg(long, value_name = "REGION")]
    pub(crate) s3_region: Option<String>,
    /// File with the CA certificate of the endpoint, in PEM format (default: the system's CAs)
    #[arg(long, value_name = "FILE")]
    pub(crate) s3_ca_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) credentials: S3Credentials,
    /// File with the passphrase that encrypts the backups. Keep a copy outside the cluster
    #[arg(long, value_name = "FILE")]
    pub(crate) passphrase_file: PathBuf,
}

#[derive(Args, Clone)]
pub(crate) struct S3Credentials {
    /// Access key ID
    #[arg(long, value_name = "KEY", requires = "s3_secret_key_file")]
    pub(crate) s3_access_key: Option<String>,
    /// File with the secret access key
    #[arg(long, value_name = "FILE", requires = "s3_access_key")]
    pub(crate) s3_secret_key_file: Option<PathBuf>,
}

#[derive(Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true).args(["allow_project", "all_projects", "s3_access_key", "passphrase_file", "directory", "upload_limit", "download_limit"])))]
pub(crate) struct TargetUpdate {
    pub(crate) name: Name,
    /// Offer the target only to this project (repeatable; replaces the list)
    #[arg(long, value_name = "PROJECT")]
    pub(crate) allow_project: Vec<String>,
    /// Offer the target to all projects
    #[arg(long, conflicts_with = "allow_project")]
    pub(crate) all_projects: bool,
    /// Directory to which you have moved the target's repository
    #[arg(long)]
    pub(crate) directory: Option<String>,
    /// File with a new passphrase, which replaces the old one for all backups on the target
    #[arg(long, value_name = "FILE")]
    pub(crate) passphrase_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) credentials: S3Credentials,
    #[command(flatten)]
    pub(crate) bandwidth: Bandwidth,
}

#[derive(Subcommand)]
pub(crate) enum Schedule {
    /// Create a backup schedule
    #[command(mut_arg("schedule", |arg| arg.required(true)), mut_group("selection", |group| group.required(true)))]
    Create {
        name: String,
        /// Take VM snapshots instead of backups; needs a --keep option
        #[arg(long)]
        snapshot: bool,
        #[command(flatten)]
        options: ScheduleOptions,
    },
    /// List the project's schedules, with their last results and next runs
    List(Projects),
    /// Show a schedule
    Show { name: Name },
    /// Change a schedule; 0 removes a --keep option
    Update {
        name: Name,
        #[command(flatten)]
        options: ScheduleOptions,
        /// Exclude no volume any more
        #[arg(long, conflicts_with = "exclude_volume")]
        all_volumes: bool,
        /// Copy no backups any more; existing copies are kept
        #[arg(long, conflicts_with = "copy_target")]
        no_copy_target: bool,
        /// Whether the schedule runs
        #[arg(long, value_name = "BOOL")]
        enabled: Option<bool>,
        /// Remove a label from the schedule itself (repeatable)
        #[arg(long, value_name = "KEY")]
        remove_schedule_label: Vec<String>,
    },
    /// Run a schedule now
    Run {
        name: Name,
        #[command(flatten)]
        wait: Wait,
    },
    /// Delete a schedule; its backups are kept
    Delete { name: Name },
}

#[derive(Args)]
#[command(group(ArgGroup::new("selection").args(["vm", "label", "all", "database"])))]
pub(crate) struct ScheduleOptions {
    /// Backup target (default for a new schedule: the project's only one)
    #[arg(long)]
    pub(crate) target: Option<String>,
    /// Also copy the backups to this second target, where the same retention applies
    #[arg(long, value_name = "TARGET")]
    pub(crate) copy_target: Option<String>,
    /// When to run, in UTC: hourly, daily, weekly, monthly, yearly, "daily 02:30", or cron fields such as "30 2 * * mon-fri"
    #[arg(long, alias = "cron", value_name = "WHEN")]
    pub(crate) schedule: Option<String>,
    /// Back up this VM (repeatable)
    #[arg(long)]
    pub(crate) vm: Vec<String>,
    /// Back up the VMs that have this label (repeatable; all must match)
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value_pair)]
    pub(crate) label: Vec<(String, String)>,
    /// Back up all VMs of the project
    #[arg(long)]
    pub(crate) all: bool,
    /// Back up this database of the project instead of VMs (repeatable)
    #[arg(long)]
    pub(crate) database: Vec<String>,
    /// Leave out this data volume (repeatable; replaces the list)
    #[arg(long, value_name = "VOLUME")]
    pub(crate) exclude_volume: Vec<String>,
    /// Set a label on the schedule itself (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value_pair)]
    pub(crate) schedule_label: Vec<(String, String)>,
    /// Verify each backup before older ones are deleted
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) verify: Option<bool>,
    #[command(flatten)]
    pub(crate) keep: RetentionOptions,
}

#[derive(Args)]
pub(crate) struct RetentionOptions {
    /// Keep the newest N backups of each VM, or of the cluster. Without any --keep option, all are kept
    #[arg(long, value_name = "N")]
    pub(crate) keep_last: Option<u32>,
    /// Then keep one backup for each of N hours
    #[arg(long, value_name = "N")]
    pub(crate) keep_hourly: Option<u32>,
    /// Then one for each of N days
    #[arg(long, value_name = "N")]
    pub(crate) keep_daily: Option<u32>,
    /// Then one for each of N weeks
    #[arg(long, value_name = "N")]
    pub(crate) keep_weekly: Option<u32>,
    /// Then one for each of N months
    #[arg(long, value_name = "N")]
    pub(crate) keep_monthly: Option<u32>,
    /// Then one for each of N years
    #[arg(long, value_name = "N")]
    pub(crate) keep_yearly: Option<u32>,
}
