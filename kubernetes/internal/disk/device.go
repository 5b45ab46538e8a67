// Package disk finds, formats, mounts and grows the disks of a Linux guest.
package disk

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"
)

const (
	// A hot-plugged disk appears some time after Hearth has attached it.
	appearanceTimeout = 30 * time.Second
	appearancePoll    = 200 * time.Millisecond
	// The page of a SCSI disk's serial number starts with a header.
	scsiSerialOffset = 4
)

var ErrNoDevice = errors.New("no such disk")

// Find returns the device of the disk with this serial number. It reads sysfs, because not every guest has udev.
func Find(ctx context.Context, serial string) (string, error) {
	if serial == "" {
		return "", fmt.Errorf("%w: the request has no serial number, so the volume is not attached", ErrNoDevice)
	}
	ctx, cancel := context.WithTimeout(ctx, appearanceTimeout)
	defer cancel()
	for {
		names, err := namesWithSerial(os.DirFS("/sys/block"), serial)
		switch {
		case err != nil:
			return "", err
		case len(names) == 1:
			return "/dev/" + names[0], nil
		case len(names) > 1:
			return "", fmt.Errorf("the disks %s all have the serial number %s", strings.Join(names, ", "), serial)
		}
		select {
		case <-ctx.Done():
			return "", fmt.Errorf("%w: none has the serial number %s; check the VM's pending changes with `hearth vm show`", ErrNoDevice, serial)
		case <-time.After(appearancePoll):
		}
	}
}

func namesWithSerial(sysBlock fs.FS, serial string) ([]string, error) {
	disks, err := fs.ReadDir(sysBlock, ".")
	if err != nil {
		return nil, err
	}
	var names []string
	for _, disk := range disks {
		if serialOf(sysBlock, disk.Name()) == serial {
			names = append(names, disk.Name())
		}
	}
	return names, nil
}

func serialOf(sysBlock fs.FS, name string) string {
	if virtio, err := fs.ReadFile(sysBlock, name+"/serial"); err == nil {
		return strings.Trim(string(virtio), " \n\x00")
	}
	if scsi, err := fs.ReadFile(sysBlock, name+"/device/vpd_pg80"); err == nil && len(scsi) > scsiSerialOffset {
		return strings.Trim(string(scsi[scsiSerialOffset:]), " \n\x00")
	}
	return ""
}

func Size(device string) (int64, error) {
	file, err := os.Open(device)
	if err != nil {
		return 0, err
	}
	defer file.Close()
	return file.Seek(0, io.SeekEnd)
}

// rescan makes the kernel read the size of a SCSI disk again. A virtio disk announces it.
func rescan(device string) error {
	control, err := os.OpenFile(filepath.Join("/sys/block", filepath.Base(device), "device/rescan"), os.O_WRONLY, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer control.Close()
	_, err = control.WriteString("1")
	return err
}
