package csi

import (
	"context"
	"slices"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"hearth.internal/sdk/api"
	"hearth/kubernetes/internal/hearth"
)

const (
	// The ID of the volume or snapshot from which this one was copied.
	sourceLabel = hearth.LabelPrefix + "source"
	// NAMESPACE/NAME of the claim, for people.
	claimLabel    = hearth.LabelPrefix + "claim"
	maxLabelBytes = 255
)

// A Controller creates, grows, copies and attaches volumes. The ID of a volume or snapshot is a [hearth.Ref]; that of
// a node is its VM's ID.
type Controller struct {
	csi.UnimplementedControllerServer
	Session *hearth.Session
	locks   volumeLocks
}

func (*Controller) ControllerGetCapabilities(context.Context, *csi.ControllerGetCapabilitiesRequest) (*csi.ControllerGetCapabilitiesResponse, error) {
	response := &csi.ControllerGetCapabilitiesResponse{}
	for _, capability := range []csi.ControllerServiceCapability_RPC_Type{
		csi.ControllerServiceCapability_RPC_CREATE_DELETE_VOLUME,
		csi.ControllerServiceCapability_RPC_PUBLISH_UNPUBLISH_VOLUME,
		csi.ControllerServiceCapability_RPC_EXPAND_VOLUME,
		csi.ControllerServiceCapability_RPC_CREATE_DELETE_SNAPSHOT,
		csi.ControllerServiceCapability_RPC_CLONE_VOLUME,
	} {
		rpc := &csi.ControllerServiceCapability_Rpc{Rpc: &csi.ControllerServiceCapability_RPC{Type: capability}}
		response.Capabilities = append(response.Capabilities, &csi.ControllerServiceCapability{Type: rpc})
	}
	return response, nil
}

func (c *Controller) CreateVolume(ctx context.Context, request *csi.CreateVolumeRequest) (*csi.CreateVolumeResponse, error) {
	if err := requireFields(map[string]string{"name": request.Name}); err != nil {
		return nil, err
	}
	if err := checkCapabilities(request.VolumeCapabilities...); err != nil {
		return nil, err
	}
	content := request.GetVolumeContentSource()
	wanted := creation{name: request.Name, parameters: request.Parameters, capacity: request.CapacityRange}
	if content != nil {
		wanted.sourceID = content.GetSnapshot().GetSnapshotId() + content.GetVolume().GetVolumeId()
		if err := requireFields(map[string]string{"source": wanted.sourceID}); err != nil {
			return nil, err
		}
	}
	volume, err := c.create(ctx, wanted)
	if err != nil {
		return nil, statusOf(err)
	}

	created := &csi.Volume{VolumeId: idOf(volume), CapacityBytes: volume.SizeBytes, ContentSource: content}
	isBlock := func(capability *csi.VolumeCapability) bool { return capability.GetBlock() != nil }
	if content == nil && !slices.ContainsFunc(request.VolumeCapabilities, isBlock) {
		created.VolumeContext = map[string]string{createdEmptyKey: "true"}
	}
	return &csi.CreateVolumeResponse{Volume: created}, nil
}

func (c *Controller) DeleteVolume(ctx context.Context, request *csi.DeleteVolumeRequest) (*csi.DeleteVolumeResponse, error) {
	if err := c.delete(ctx, request.VolumeId); err != nil {
		return nil, statusOf(err)
	}
	return &csi.DeleteVolumeResponse{}, nil
}

func (c *Controller) ValidateVolumeCapabilities(ctx context.Context, request *csi.ValidateVolumeCapabilitiesRequest) (*csi.ValidateVolumeCapabilitiesResponse, error) {
	if len(request.VolumeCapabilities) == 0 {
		return nil, checkCapabilities()
	}
	if _, err := c.get(ctx, request.VolumeId); err != nil {
		return nil, statusOf(err)
	}
	if err := checkCapabilities(request.VolumeCapabilities...); err != nil {
		return &csi.ValidateVolumeCapabilitiesResponse{Message: status.Convert(err).Message()}, nil
	}
	confirmed := &csi.ValidateVolumeCapabilitiesResponse_Confirmed{VolumeCapabilities: request.VolumeCapabilities}
	return &csi.ValidateVolumeCapabilitiesResponse{Confirmed: confirmed}, nil
}

func (c *Controller) ControllerExpandVolume(ctx context.Context, request *csi.ControllerExpandVolumeRequest) (*csi.ControllerExpandVolumeResponse, error) {
	if request.CapacityRange == nil {
		return nil, status.Error(codes.InvalidArgument, "the request has no size")
	}
	volume, err := c.grow(ctx, request.VolumeId, request.CapacityRange)
	if err != nil {
		return nil, statusOf(err)
	}
	// A block volume needs the node too, which makes a SCSI disk read its new size.
	return &csi.ControllerExpandVolumeResponse{CapacityBytes: volume.SizeBytes, NodeExpansionRequired: true}, nil
}

func (c *Controller) grow(ctx context.Context, id string, capacity *csi.CapacityRange) (*api.Volume, error) {
	release, err := c.locks.acquire(id)
	if err != nil {
		return nil, err
	}
	defer release()
	volume, err := c.get(ctx, id)
	if err != nil {
		return nil, err
	}
	size, err := sizeWithin(capacity, volume.SizeBytes)
	if err != nil {
		return nil, err
	}
	if size > volume.SizeBytes {
		if volume, err = c.Session.ResizeVolume(ctx, volume.ProjectID, volume.ID, api.VolumeResize{SizeBytes: size}); err != nil {
			return nil, refusalOf(err)
		}
		return c.await(ctx, volume)
	}
	if volume.State == "resizing" {
		return c.await(ctx, volume)
	}
	return volume, nil
}

func idOf(volume *api.Volume) string {
	return hearth.Ref{Project: volume.ProjectID, ID: volume.ID}.String()
}

// find returns nil if the volume does not exist.
func (c *Controller) find(ctx context.Context, id string) (*api.Volume, error) {
	if err := requireFields(map[string]string{"volume ID": id}); err != nil {
		return nil, err
	}
	ref, isValid := hearth.ParseRef(id)
	if !isValid {
		ref = hearth.Ref{Project: c.Session.Project, ID: id}
	}
	return c.Session.FindVolume(ctx, ref)
}

func (c *Controller) get(ctx context.Context, id string) (*api.Volume, error) {
	volume, err := c.find(ctx, id)
	if err == nil && volume == nil {
		return nil, status.Errorf(codes.NotFound, "volume `%s` does not exist; a volume handle is PROJECT/VOLUME", id)
	}
	return volume, err
}

// await waits for the volume's operation, and returns the volume as it is afterwards.
func (c *Controller) await(ctx context.Context, volume *api.Volume) (*api.Volume, error) {
	if err := c.Session.Wait(ctx, volume.ProjectID, volume.Operation); err != nil {
		return nil, err
	}
	return c.Session.GetVolume(ctx, volume.ProjectID, volume.ID)
}

// awaitOpenOperations waits until a volume's queued and running operations of these kinds are done or have failed.
func (c *Controller) awaitOpenOperations(ctx context.Context, project, volumeName string, kinds ...string) error {
	open, err := c.Session.OpenVolumeOperations(ctx, project, volumeName, kinds...)
	if err != nil {
		return err
	}
	for _, listed := range open {
		err := c.Session.Poll(ctx, func() (string, error) {
			operation, err := c.Session.GetOperation(ctx, project, listed.ID)
			if err != nil || operation.State == "done" || operation.State == "failed" {
				return "", err
			}
			return "operation " + operation.ID + " is " + operation.State, nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}
