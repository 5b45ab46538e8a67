package disk

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
)

const (
	Ext4 = "ext4"
	XFS  = "xfs"
)

// Without a discard, which would erase the marker and is of no use on a blank disk.
var mkfsCommands = map[string][]string{
	Ext4: {"mkfs.ext4", "-q", "-F", "-m0", "-E", "nodiscard"},
	XFS:  {"mkfs.xfs", "-q", "-f", "-K"},
}

func IsSupported(fileSystem string) bool { return mkfsCommands[fileSystem] != nil }

var ErrHoldsData = errors.New("the disk holds data, so it is not formatted")

// The marker is on a disk from before mkfs starts until it has finished, and never while the disk is mounted. It tells
// the remains of an interrupted mkfs from a user's data, on whichever node the disk turns up next.
var marker = []byte("csi.hearth.internal: this disk is being formatted, and holds no data\n")

const (
	// Both mkfs programs clear the last 128 KiB, and leave the blocks before those alone.
	markerBytesFromEnd = 256 << 10

	chunkBytes = 1 << 20
	// A sample has the start of the disk, beyond the first backup of ext4's superblock, and chunks across the rest.
	sampleHeadBytes = 256 << 20
	sampleChunks    = 64

	// mkfs.xfs writes its superblock first, with this byte set. mkfs.ext4 writes its superblock last.
	xfsInProgressOffset = 126
	blkidFoundNothing   = 2
)

// prepare makes sure that the device has a file system, and returns its type. It formats only a disk that is blank. That
// blkid recognizes nothing is no proof of that: it says the same of raw data, a damaged superblock and a read error.
func prepare(device string, options MountOptions) (fileSystem string, err error) {
	mode := os.O_RDWR
	if options.IsReadOnly {
		mode = os.O_RDONLY
	}
	file, err := os.OpenFile(device, mode, 0)
	if err != nil {
		return "", err
	}
	defer file.Close()
	size, err := file.Seek(0, io.SeekEnd)
	if err != nil {
		return "", err
	}
	markerOffset := size - markerBytesFromEnd
	hasMarker, err := holdsAt(file, markerOffset, marker)
	if err != nil {
		return "", err
	}
	fileSystem, err = probe(device)
	if err != nil {
		return "", err
	}
	if hasMarker && fileSystem == XFS {
		isIncomplete, err := holdsAt(file, xfsInProgressOffset, []byte{1})
		if err != nil {
			return "", err
		}
		if isIncomplete {
			fileSystem = ""
		}
	}

	switch {
	case fileSystem == "" && options.IsReadOnly:
		return "", errors.New("the disk has no file system, and a read-only volume is not formatted")
	case fileSystem == "":
		if !hasMarker {
			if err := checkBlank(file, size, options.WasCreatedEmpty); err != nil {
				return "", err
			}
		}
		return options.FileSystem, format(file, markerOffset, options.FileSystem)
	case !IsSupported(fileSystem):
		return "", fmt.Errorf("%w: it has %s; use it as a block volume", ErrHoldsData, fileSystem)
	case hasMarker && !options.IsReadOnly:
		return fileSystem, eraseMarker(file, markerOffset)
	}
	return fileSystem, nil
}

func format(file *os.File, markerOffset int64, fileSystem string) error {
	if err := writeAndSync(file, markerOffset, marker); err != nil {
		return err
	}
	if err := run(append(mkfsCommands[fileSystem], file.Name())...); err != nil {
		return err
	}
	if err := file.Sync(); err != nil {
		return err
	}
	return eraseMarker(file, markerOffset)
}

// eraseMarker does nothing if mkfs has put data of its own there.
func eraseMarker(file *os.File, offset int64) error {
	hasMarker, err := holdsAt(file, offset, marker)
	if !hasMarker {
		return err
	}
	return writeAndSync(file, offset, make([]byte, len(marker)))
}

// checkBlank reads the whole disk, unless the driver has created it empty. Only a file system has written to such a
// disk, so a sample finds what is left of one.
func checkBlank(file *os.File, size int64, wasCreatedEmpty bool) error {
	stride := max(size/sampleChunks/chunkBytes, 1) * chunkBytes
	zeros := make([]byte, chunkBytes)
	chunk := make([]byte, chunkBytes)
	for offset := int64(0); offset < size; offset += chunkBytes {
		isInSample := offset < sampleHeadBytes || offset%stride == 0 || offset+chunkBytes >= size
		if wasCreatedEmpty && !isInSample {
			continue
		}
		length := min(chunkBytes, size-offset)
		if _, err := file.ReadAt(chunk[:length], offset); err != nil {
			return err
		}
		if !bytes.Equal(chunk[:length], zeros[:length]) {
			return fmt.Errorf("%w: it has no known file system, but MiB %d is not empty; repair it, or use it as a block volume", ErrHoldsData, offset>>20)
		}
	}
	return nil
}

// probe returns the type of a disk's contents or partition table, or nothing.
func probe(device string) (string, error) {
	output, err := exec.Command("blkid", "--probe", "--match-tag", "TYPE", "--match-tag", "PTTYPE", "--output", "value", device).Output()
	var exit *exec.ExitError
	if errors.As(err, &exit) && exit.ExitCode() == blkidFoundNothing {
		return "", nil
	}
	if err != nil {
		return "", fmt.Errorf("cannot tell what is on %s: blkid: %w", device, err)
	}
	return strings.Join(strings.Fields(string(output)), " and "), nil
}

func holdsAt(file *os.File, offset int64, expected []byte) (bool, error) {
	found := make([]byte, len(expected))
	_, err := file.ReadAt(found, offset)
	return err == nil && bytes.Equal(found, expected), err
}

func writeAndSync(file *os.File, offset int64, data []byte) error {
	if _, err := file.WriteAt(data, offset); err != nil {
		return err
	}
	return file.Sync()
}

// run has no deadline: a call that times out must not interrupt a program that writes to a disk.
func run(command ...string) error {
	if output, err := exec.Command(command[0], command[1:]...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", command[0], err, bytes.TrimSpace(output))
	}
	return nil
}
