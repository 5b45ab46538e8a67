# Drivers, firmware and microcode for servers whose hardware is not known in advance.
{ lib, ... }:
{
  hardware = {
    # SATA, SCSI, USB and virtio drivers in the initrd.
    enableAllHardware = lib.mkDefault true;
    # bnx2, bnx2x and qed cards need it.
    enableRedistributableFirmware = lib.mkDefault true;
    cpu.amd.updateMicrocode = lib.mkDefault true;
    cpu.intel.updateMicrocode = lib.mkDefault true;
  };

  boot.initrd.availableKernelModules = [
    "aacraid"
    "ahci"
    "hpsa"
    "isci"
    "megaraid_sas"
    "mpi3mr"
    "mpt3sas"
    "nvme"
    "sd_mod"
    "smartpqi"
    "virtio_blk"
    "virtio_pci"
    "virtio_scsi"
    "vmd"
  ];
}
