package disk

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"
	"k8s.io/mount-utils"
)

var (
	ErrNotMounted = errors.New("no volume is mounted there")
	ErrOtherMount = errors.New("the path has another mount")
)

// From this exit code on, e2fsck has left errors.
const e2fsckUncorrected = 4

var mounter = mount.NewWithoutSystemd("")

type MountOptions struct {
	// FileSystem is what a blank disk gets. A disk that has one keeps it.
	FileSystem      string
	Flags           []string
	IsReadOnly      bool
	WasCreatedEmpty bool
}

// A Mounted is a file system or a block device that is mounted at a path.
type Mounted struct {
	Device     string
	IsBlock    bool
	isReadOnly bool
	fileSystem string
}

// MountedAt fails with [ErrNotMounted] if the path is missing or is no mount point.
func MountedAt(path string) (*Mounted, error) {
	resolved, err := filepath.EvalSymlinks(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%s: %w", path, ErrNotMounted)
	}
	if err != nil {
		return nil, err
	}
	mounts, err := mount.ParseMountInfo("/proc/self/mountinfo")
	if err != nil {
		return nil, err
	}
	// The last mount at a path hides the earlier ones.
	for _, info := range slices.Backward(mounts) {
		if info.MountPoint == resolved {
			return describe(info)
		}
	}
	return nil, fmt.Errorf("%s: %w", path, ErrNotMounted)
}

func describe(info mount.MountInfo) (*Mounted, error) {
	var stat unix.Stat_t
	if err := unix.Stat(info.MountPoint, &stat); err != nil {
		return nil, fmt.Errorf("cannot examine %s: %w", info.MountPoint, err)
	}
	mounted := &Mounted{IsBlock: stat.Mode&unix.S_IFMT == unix.S_IFBLK, isReadOnly: slices.Contains(info.MountOptions, "ro"), fileSystem: info.FsType}
	number := stat.Dev
	if mounted.IsBlock {
		number = stat.Rdev
	}
	// By its number, because the name in the mount table may since have gone to another disk.
	link, err := os.Readlink(fmt.Sprintf("/sys/dev/block/%d:%d", unix.Major(number), unix.Minor(number)))
	if err != nil {
		return nil, fmt.Errorf("%s: %w, whose disk is gone; delete the pod", info.MountPoint, ErrOtherMount)
	}
	mounted.Device = "/dev/" + filepath.Base(link)
	return mounted, nil
}

// isMountedAs fails if the path has any other mount than the described one.
func isMountedAs(path, device string, isReadOnly bool) (bool, error) {
	mounted, err := MountedAt(path)
	if errors.Is(err, ErrNotMounted) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	if mounted.Device != device || mounted.isReadOnly != isReadOnly {
		return false, fmt.Errorf("%s: %w, of %s (read-only: %t)", path, ErrOtherMount, mounted.Device, mounted.isReadOnly)
	}
	return true, nil
}

// Mount formats a blank device, mounts it, and grows its file system to fill it.
func Mount(device, path string, options MountOptions) error {
	isMounted, err := isMountedAs(path, device, options.IsReadOnly)
	if err != nil {
		return err
	}
	if !isMounted {
		if err := prepareAndMount(device, path, options); err != nil {
			return err
		}
	}
	if options.IsReadOnly {
		return nil
	}
	// A clone can be larger than its source.
	return growFileSystem(path)
}

func prepareAndMount(device, path string, options MountOptions) error {
	fileSystem, err := prepare(device, options)
	if err != nil {
		return err
	}
	flags := slices.Clone(options.Flags)
	if options.IsReadOnly {
		flags = append(flags, "ro")
	}
	if fileSystem == XFS {
		// A clone has the UUID of its source, which may be mounted here too.
		flags = append(flags, "nouuid")
	}
	if fileSystem == Ext4 && !options.IsReadOnly {
		err := run("e2fsck", "-p", device)
		var exit *exec.ExitError
		if err != nil && (!errors.As(err, &exit) || exit.ExitCode() >= e2fsckUncorrected) {
			return err
		}
	}
	if err := os.MkdirAll(path, 0o750); err != nil {
		return err
	}
	return mounter.Mount(device, path, fileSystem, flags)
}

// Bind mounts source at target. The source is the device itself, or the path at which it is mounted.
func Bind(device, source, target string, isReadOnly bool) error {
	if source != device {
		// A bare directory would send the pod's data to the node's root disk.
		staged, err := MountedAt(source)
		if err != nil {
			return err
		}
		if staged.Device != device {
			return fmt.Errorf("%s: %w, of %s", source, ErrOtherMount, staged.Device)
		}
	}
	mounted, err := MountedAt(target)
	if errors.Is(err, ErrNotMounted) {
		err = bind(source, target, source == device)
	} else if err == nil && mounted.Device != device {
		err = fmt.Errorf("%s: %w, of %s", target, ErrOtherMount, mounted.Device)
	}
	if err != nil || !isReadOnly {
		return err
	}
	// A second step, so it is also made for a mount that an interrupted call has left.
	return run("mount", "-o", "remount,bind,ro", target)
}

func bind(source, target string, isBlock bool) error {
	directory := target
	if isBlock {
		directory = filepath.Dir(target)
	}
	if err := os.MkdirAll(directory, 0o750); err != nil {
		return err
	}
	if isBlock {
		if err := os.WriteFile(target, nil, 0o640); err != nil {
			return err
		}
	}
	return run("mount", "--bind", source, target)
}

// Unmount succeeds if nothing is mounted at the path. It also removes a mount whose disk is gone.
func Unmount(path string) error {
	for {
		err := unix.Unmount(path, 0)
		if errors.Is(err, unix.EINVAL) || errors.Is(err, unix.ENOENT) {
			return nil
		}
		if err != nil {
			return fmt.Errorf("cannot unmount %s: %w", path, err)
		}
	}
}

// Grow makes the volume at a path use all of its disk, and returns the disk's size. A file system grows through
// stagingPath if there is one, because the path itself may be read-only.
func Grow(path, stagingPath string, minBytes int64) (int64, error) {
	mounted, err := MountedAt(path)
	if err != nil {
		return 0, err
	}
	if err := rescan(mounted.Device); err != nil {
		return 0, err
	}
	size, err := Size(mounted.Device)
	if err != nil {
		return 0, err
	}
	if size < minBytes {
		return 0, fmt.Errorf("%s has %d of %d bytes so far", mounted.Device, size, minBytes)
	}
	if mounted.IsBlock {
		return size, nil
	}
	return size, growFileSystem(cmp.Or(stagingPath, path))
}

func growFileSystem(path string) error {
	mounted, err := MountedAt(path)
	if err != nil {
		return err
	}
	if mounted.fileSystem == XFS {
		return run("xfs_growfs", path)
	}
	return run("resize2fs", mounted.Device)
}
