package csi

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"slices"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"hearth.internal/sdk/api"
	"hearth/kubernetes/internal/disk"
)

// A Node mounts the volumes that the controller has attached to its VM. Staging mounts a file system once for the node;
// publishing binds it, or the block device, into a pod.
type Node struct {
	csi.UnimplementedNodeServer
	MaxVolumes int64
	locks      volumeLocks
}

func (n *Node) NodeGetInfo(ctx context.Context, _ *csi.NodeGetInfoRequest) (*csi.NodeGetInfoResponse, error) {
	id, err := api.OwnVMID(ctx)
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	return &csi.NodeGetInfoResponse{NodeId: id, MaxVolumesPerNode: n.MaxVolumes}, nil
}

func (*Node) NodeGetCapabilities(context.Context, *csi.NodeGetCapabilitiesRequest) (*csi.NodeGetCapabilitiesResponse, error) {
	response := &csi.NodeGetCapabilitiesResponse{}
	for _, capability := range []csi.NodeServiceCapability_RPC_Type{
		csi.NodeServiceCapability_RPC_STAGE_UNSTAGE_VOLUME,
		csi.NodeServiceCapability_RPC_EXPAND_VOLUME,
		csi.NodeServiceCapability_RPC_GET_VOLUME_STATS,
	} {
		rpc := &csi.NodeServiceCapability_Rpc{Rpc: &csi.NodeServiceCapability_RPC{Type: capability}}
		response.Capabilities = append(response.Capabilities, &csi.NodeServiceCapability{Type: rpc})
	}
	return response, nil
}

// withVolume runs one change of a volume at a time, and converts its error.
func (n *Node) withVolume(volumeID, path string, change func() error) error {
	if err := requireFields(map[string]string{"volume ID": volumeID, "path": path}); err != nil {
		return err
	}
	release, err := n.locks.acquire(volumeID)
	if err != nil {
		return err
	}
	defer release()
	return nodeStatusOf(change())
}

func nodeStatusOf(err error) error {
	switch {
	case errors.Is(err, disk.ErrNoDevice), errors.Is(err, disk.ErrNotMounted):
		return status.Error(codes.NotFound, err.Error())
	case errors.Is(err, disk.ErrHoldsData):
		return status.Error(codes.FailedPrecondition, err.Error())
	case errors.Is(err, disk.ErrOtherMount):
		return status.Error(codes.AlreadyExists, err.Error())
	}
	return statusOf(err)
}

func isReadOnly(capability *csi.VolumeCapability) bool {
	isReader := capability.GetAccessMode().GetMode() == csi.VolumeCapability_AccessMode_SINGLE_NODE_READER_ONLY
	return isReader || slices.Contains(capability.GetMount().GetMountFlags(), "ro")
}

func (n *Node) NodeStageVolume(ctx context.Context, request *csi.NodeStageVolumeRequest) (*csi.NodeStageVolumeResponse, error) {
	capability := request.VolumeCapability
	if err := checkCapabilities(capability); err != nil {
		return nil, err
	}
	return &csi.NodeStageVolumeResponse{}, n.withVolume(request.VolumeId, request.StagingTargetPath, func() error {
		device, err := disk.Find(ctx, request.PublishContext[serialKey])
		if err != nil || capability.GetBlock() != nil {
			return err
		}
		return disk.Mount(device, request.StagingTargetPath, disk.MountOptions{
			FileSystem:      fileSystemOf(capability),
			Flags:           capability.GetMount().GetMountFlags(),
			IsReadOnly:      isReadOnly(capability),
			WasCreatedEmpty: request.VolumeContext[createdEmptyKey] == "true",
		})
	})
}

func (n *Node) NodeUnstageVolume(_ context.Context, request *csi.NodeUnstageVolumeRequest) (*csi.NodeUnstageVolumeResponse, error) {
	return &csi.NodeUnstageVolumeResponse{}, n.withVolume(request.VolumeId, request.StagingTargetPath, func() error {
		return disk.Unmount(request.StagingTargetPath)
	})
}

func (n *Node) NodePublishVolume(ctx context.Context, request *csi.NodePublishVolumeRequest) (*csi.NodePublishVolumeResponse, error) {
	capability := request.VolumeCapability
	if err := checkCapabilities(capability); err != nil {
		return nil, err
	}
	if err := requireFields(map[string]string{"staging path": request.StagingTargetPath}); err != nil {
		return nil, err
	}
	return &csi.NodePublishVolumeResponse{}, n.withVolume(request.VolumeId, request.TargetPath, func() error {
		device, err := disk.Find(ctx, request.PublishContext[serialKey])
		if err != nil {
			return err
		}
		source := request.StagingTargetPath
		if capability.GetBlock() != nil {
			source = device
		}
		return disk.Bind(device, source, request.TargetPath, request.Readonly || isReadOnly(capability))
	})
}

func (n *Node) NodeUnpublishVolume(_ context.Context, request *csi.NodeUnpublishVolumeRequest) (*csi.NodeUnpublishVolumeResponse, error) {
	return &csi.NodeUnpublishVolumeResponse{}, n.withVolume(request.VolumeId, request.TargetPath, func() error {
		if err := disk.Unmount(request.TargetPath); err != nil {
			return err
		}
		// Never recursive: whatever is still in the directory is somebody's data.
		if err := os.Remove(request.TargetPath); !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		return nil
	})
}

func (n *Node) NodeExpandVolume(_ context.Context, request *csi.NodeExpandVolumeRequest) (*csi.NodeExpandVolumeResponse, error) {
	response := &csi.NodeExpandVolumeResponse{}
	return response, n.withVolume(request.VolumeId, request.VolumePath, func() (err error) {
		response.CapacityBytes, err = disk.Grow(request.VolumePath, request.StagingTargetPath, request.CapacityRange.GetRequiredBytes())
		return err
	})
}

func (*Node) NodeGetVolumeStats(_ context.Context, request *csi.NodeGetVolumeStatsRequest) (*csi.NodeGetVolumeStatsResponse, error) {
	if err := requireFields(map[string]string{"volume ID": request.VolumeId, "path": request.VolumePath}); err != nil {
		return nil, err
	}
	mounted, err := disk.MountedAt(request.VolumePath)
	if err != nil {
		return nil, nodeStatusOf(err)
	}
	if mounted.IsBlock {
		size, err := disk.Size(mounted.Device)
		return &csi.NodeGetVolumeStatsResponse{Usage: []*csi.VolumeUsage{{Unit: csi.VolumeUsage_BYTES, Total: size}}}, nodeStatusOf(err)
	}
	var stats unix.Statfs_t
	if err := unix.Statfs(request.VolumePath, &stats); err != nil {
		return nil, nodeStatusOf(err)
	}
	toBytes := func(blocks uint64) int64 { return int64(blocks) * int64(stats.Bsize) }
	return &csi.NodeGetVolumeStatsResponse{Usage: []*csi.VolumeUsage{
		{Unit: csi.VolumeUsage_BYTES, Total: toBytes(stats.Blocks), Used: toBytes(stats.Blocks - stats.Bfree), Available: toBytes(stats.Bavail)},
		{Unit: csi.VolumeUsage_INODES, Total: int64(stats.Files), Used: int64(stats.Files - stats.Ffree), Available: int64(stats.Ffree)},
	}}, nil
}
