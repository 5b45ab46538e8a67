package provider

import (
	"context"
	"strings"

	"hearth.internal/sdk/api"
)

var backupSchedules = &kind[backupSchedule, *backupSchedule]{
	name: "backup_schedule", description: "Takes backups of VMs or databases, or snapshots of VMs. Destroying it keeps them.",
	attributes: attributes{
		"project":         projectAttribute,
		"name":            nameAttribute,
		"schedule":        text(required, "When to run, in UTC: five cron fields, or such as `daily 02:30`."),
		"target":          text(chosen, "Backup target. Default: the project's only one."),
		"copy_target":     text(optional, "Second backup target, to which the backups are copied."),
		"snapshot":        flag(false, "Take snapshots instead of backups.", replaces),
		"all_vms":         flag(false, "Select all VMs of the project."),
		"vms":             textSet(optional, "Select these VMs."),
		"labels":          textMap(optional, "Select the VMs that have all of these labels."),
		"databases":       textSet(optional, "Select these databases.", replaces),
		"exclude_volumes": textSet(optional, "Data volumes to leave out."),
		"verify":          flag(false, "Verify each backup before older ones are deleted."),
		"enabled":         flag(true, "Whether it runs."),
		"keep_last":       number(optional, "Keep the newest N."),
		"keep_hourly":     number(optional, "Then keep one for each of N hours."),
		"keep_daily":      number(optional, "Then keep one for each of N days."),
		"keep_weekly":     number(optional, "Then keep one for each of N weeks."),
		"keep_monthly":    number(optional, "Then keep one for each of N months."),
		"keep_yearly":     number(optional, "Then keep one for each of N years."),
	},
}

type backupSchedule struct {
	namedInProject
	Schedule       string            `tfsdk:"schedule"`
	Target         *string           `tfsdk:"target"`
	CopyTarget     *string           `tfsdk:"copy_target"`
	Snapshot       bool              `tfsdk:"snapshot"`
	AllVMs         bool              `tfsdk:"all_vms"`
	VMs            []string          `tfsdk:"vms"`
	Labels         map[string]string `tfsdk:"labels"`
	Databases      []string          `tfsdk:"databases"`
	ExcludeVolumes []string          `tfsdk:"exclude_volumes"`
	Verify         bool              `tfsdk:"verify"`
	Enabled        bool              `tfsdk:"enabled"`
	KeepLast       *int64            `tfsdk:"keep_last"`
	KeepHourly     *int64            `tfsdk:"keep_hourly"`
	KeepDaily      *int64            `tfsdk:"keep_daily"`
	KeepWeekly     *int64            `tfsdk:"keep_weekly"`
	KeepMonthly    *int64            `tfsdk:"keep_monthly"`
	KeepYearly     *int64            `tfsdk:"keep_yearly"`
}

func (b *backupSchedule) selection() api.BackupSelection {
	return api.BackupSelection{All: &b.AllVMs, Vms: b.VMs, Labels: b.Labels, Databases: b.Databases}
}

// A zero removes an option.
func (b *backupSchedule) retention() *api.BackupRetention {
	return &api.BackupRetention{
		KeepLast: ptr(value(b.KeepLast)), KeepHourly: ptr(value(b.KeepHourly)), KeepDaily: ptr(value(b.KeepDaily)),
		KeepWeekly: ptr(value(b.KeepWeekly)), KeepMonthly: ptr(value(b.KeepMonthly)), KeepYearly: ptr(value(b.KeepYearly)),
	}
}

func (b *backupSchedule) create(ctx context.Context, s *session) error {
	_, err := s.CreateBackupSchedule(ctx, s.project(&b.Project), api.BackupScheduleCreate{
		Name: b.Name, Schedule: b.Schedule, Target: b.Target, Snapshot: nonZero(b.Snapshot), Selection: b.selection(),
		ExcludeVolumes: b.ExcludeVolumes, Verify: &b.Verify, Retention: b.retention(), CopyTarget: b.CopyTarget,
	})
	if err != nil {
		return err
	}
	b.found()
	if b.Enabled {
		return nil
	}
	return b.update(ctx, s, b)
}

func (b *backupSchedule) read(ctx context.Context, s *session) error {
	found, err := s.GetBackupSchedule(ctx, s.project(&b.Project), b.Name)
	if err != nil {
		return err
	}
	b.found()
	if strings.Join(strings.Fields(b.Schedule), " ") != found.Schedule {
		b.Schedule = found.Schedule
	}
	selection, keep := found.Selection, found.Retention
	b.Target, b.Snapshot, b.Verify, b.Enabled = nonZero(found.Target), value(found.Snapshot), found.Verify, found.Enabled
	b.AllVMs, b.VMs, b.Labels, b.Databases = value(selection.All), selection.Vms, selection.Labels, selection.Databases
	b.ExcludeVolumes = found.ExcludeVolumes
	b.CopyTarget = found.CopyTarget
	b.KeepLast, b.KeepHourly, b.KeepDaily = keep.KeepLast, keep.KeepHourly, keep.KeepDaily
	b.KeepWeekly, b.KeepMonthly, b.KeepYearly = keep.KeepWeekly, keep.KeepMonthly, keep.KeepYearly
	return nil
}

func (b *backupSchedule) update(ctx context.Context, s *session, old *backupSchedule) error {
	update := api.BackupScheduleUpdate{
		Schedule: &b.Schedule, Target: changed(b.Target, old.Target), Selection: ptr(b.selection()),
		Verify: &b.Verify, Enabled: &b.Enabled, Retention: b.retention(),
	}
	if differs(b.ExcludeVolumes, old.ExcludeVolumes) {
		update.ExcludeVolumes = orEmpty(b.ExcludeVolumes)
	}
	if value(b.CopyTarget) != value(old.CopyTarget) {
		// An empty name ends the copying.
		update.CopyTarget = ptr(value(b.CopyTarget))
	}
	_, err := s.UpdateBackupSchedule(ctx, *b.Project, b.Name, update)
	return err
}

func (b *backupSchedule) delete(ctx context.Context, s *session) error {
	return s.DeleteBackupSchedule(ctx, *b.Project, b.Name)
}
