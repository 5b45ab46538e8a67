//! The kinds of device in an OVF descriptor: values of `ResourceType` in `CIM_ResourceAllocationSettingData`.

pub(super) const OTHER: &str = "1";
pub(super) const PROCESSOR: &str = "3";
pub(super) const MEMORY: &str = "4";
pub(super) const IDE_CONTROLLER: &str = "5";
pub(super) const SCSI_CONTROLLER: &str = "6";
pub(super) const ETHERNET: &str = "10";
pub(super) const CD_DRIVE: &str = "15";
pub(super) const DVD_DRIVE: &str = "16";
pub(super) const DISK_DRIVE: &str = "17";
pub(super) const OTHER_STORAGE: &str = "20";
pub(super) const USB_CONTROLLER: &str = "23";
pub(super) const GRAPHICS_CONTROLLER: &str = "24";
pub(super) const LOGICAL_DISK: &str = "31";

pub(super) const DISKS: [&str; 2] = [DISK_DRIVE, LOGICAL_DISK];
pub(super) const CD_DRIVES: [&str; 2] = [CD_DRIVE, DVD_DRIVE];
/// A SATA controller is listed as `OTHER_STORAGE`.
pub(super) const CONTROLLERS: [&str; 5] = [
    IDE_CONTROLLER,
    SCSI_CONTROLLER,
    OTHER_STORAGE,
    USB_CONTROLLER,
    GRAPHICS_CONTROLLER,
];
