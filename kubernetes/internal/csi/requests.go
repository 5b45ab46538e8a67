package csi

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"hearth.internal/sdk/api"
	"hearth/kubernetes/internal/disk"
)

const (
	sizeStepBytes    = 1 << 20
	defaultSizeBytes = 1 << 30
	maxSizeBytes     = 16 << 40
)

var kubernetesName = regexp.MustCompile(`^(pvc|snapshot)-[0-9a-f-]{35}[0-9a-f]$`)

// hearthName maps a CSI name, which may be any text, to a DNS label. Kubernetes's own names stay recognizable.
func hearthName(name string) string {
	if kubernetesName.MatchString(name) {
		return name
	}
	return fmt.Sprintf("csi-%.20x", sha256.Sum256([]byte(name)))
}

// requireFields takes the names and values of a request's required fields.
func requireFields(fields map[string]string) error {
	for name, value := range fields {
		if value == "" {
			return status.Errorf(codes.InvalidArgument, "the request has no %s", name)
		}
	}
	return nil
}

func checkCapabilities(capabilities ...*csi.VolumeCapability) error {
	if len(capabilities) == 0 {
		return status.Error(codes.InvalidArgument, "the request has no volume capability")
	}
	singleNodeModes := []csi.VolumeCapability_AccessMode_Mode{
		csi.VolumeCapability_AccessMode_SINGLE_NODE_WRITER,
		csi.VolumeCapability_AccessMode_SINGLE_NODE_READER_ONLY,
	}
	for _, capability := range capabilities {
		if capability.GetAccessType() == nil {
			return status.Error(codes.InvalidArgument, "the request has no volume capability")
		}
		if !slices.Contains(singleNodeModes, capability.GetAccessMode().GetMode()) {
			return status.Error(codes.InvalidArgument, "a volume is attached to one node at a time; use the access mode ReadWriteOnce")
		}
		if fsType := fileSystemOf(capability); !disk.IsSupported(fsType) {
			return status.Errorf(codes.InvalidArgument, "the file system `%s` is not supported; use ext4 or xfs", fsType)
		}
	}
	return nil
}

func fileSystemOf(capability *csi.VolumeCapability) string {
	return cmp.Or(capability.GetMount().GetFsType(), disk.Ext4)
}

// sizeWithin returns the smallest size in the range that Hearth accepts, and that is at least minBytes.
func sizeWithin(capacity *csi.CapacityRange, minBytes int64) (int64, error) {
	required := capacity.GetRequiredBytes()
	limit := min(cmp.Or(capacity.GetLimitBytes(), maxSizeBytes), maxSizeBytes)
	if required < 0 || limit < 0 {
		return 0, status.Error(codes.InvalidArgument, "a size is negative")
	}
	if required > maxSizeBytes {
		return 0, status.Error(codes.OutOfRange, "a volume has at most 16 TiB")
	}
	size := max((required+sizeStepBytes-1)/sizeStepBytes*sizeStepBytes, minBytes)
	if size == 0 {
		size = min(defaultSizeBytes, limit/sizeStepBytes*sizeStepBytes)
	}
	if size == 0 || size > limit {
		return 0, status.Errorf(codes.OutOfRange, "the volume needs %d bytes, in whole MiB, but the limit is %d", max(size, sizeStepBytes), limit)
	}
	return size, nil
}

// applyParameters copies the parameters of a StorageClass or VolumeSnapshotClass.
func applyParameters(parameters map[string]string, volume *api.VolumeCreate) error {
	for key, value := range parameters {
		switch {
		case key == "class":
			volume.Class = &value
		case key == "pool":
			volume.Pool = &value
		case key == "csi.storage.k8s.io/pvc/name":
			volume.Labels[claimLabel] = parameters["csi.storage.k8s.io/pvc/namespace"] + "/" + value
			if len(volume.Labels[claimLabel]) > maxLabelBytes {
				delete(volume.Labels, claimLabel)
			}
		case !strings.HasPrefix(key, "csi.storage.k8s.io/"):
			return status.Errorf(codes.InvalidArgument, "unknown parameter `%s`; there are `class` and `pool`", key)
		}
	}
	return nil
}

// refusalOf converts the error of a request for a change. Its codes tell Kubernetes that nothing has happened.
func refusalOf(err error) error {
	code, isRefusal := map[string]codes.Code{
		"invalid_argument":    codes.InvalidArgument,
		"failed_precondition": codes.FailedPrecondition,
		"resource_exhausted":  codes.ResourceExhausted,
	}[api.Kind(err)]
	if !isRefusal {
		return err
	}
	return status.Error(code, err.Error())
}

// statusOf gives every other error the code Unavailable. Kubernetes then assumes that the call may have taken effect,
// and repeats or undoes it.
func statusOf(err error) error {
	if _, isStatus := status.FromError(err); isStatus {
		return err
	}
	return status.Error(codes.Unavailable, err.Error())
}
