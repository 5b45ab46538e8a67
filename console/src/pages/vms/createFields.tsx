// The cards of the form that creates a VM.
import { useQuery } from '@tanstack/react-query';
import { Plus, X } from 'lucide-react';
import type { Vmc } from '../../api/client';
import {
  Button,
  Card,
  CheckboxGroup,
  FieldRow,
  NumberField,
  SelectField,
  TextArea,
  TextField,
  type FormState,
} from '../../kit';
import { plural } from '../../lib/format';
import { offeredBridgesQuery, poolsQuery } from '../shared';
import { PoolField } from '../volumes/forms';
import { NetworkField } from './NetworkField';
import { isContainerImage, isIso, names, useSecurityGroups } from './queries';
import { GROUP_REQUIRED, type VmForm } from './vmForm';

interface CardProps {
  project: string;
  form: FormState<VmForm>;
}

const MAX_DATA_DISKS = 24;

export function DisksCard({
  form: { values, bind, set },
  image,
  images,
}: Pick<CardProps, 'form'> & { image?: Vmc['ProjectImage']; images: Vmc['ProjectImage'][] }) {
  const { dataDisks } = values;
  const included = image?.defaults?.data_disks?.length;
  const isContainer = isContainerImage(image);
  const isos = isContainer ? [] : names(images.filter(isIso));
  return (
    <Card title="Disks">
      {image && (
        <FieldRow>
          <NumberField
            label="Root disk"
            unit="GiB"
            step="any"
            required={isIso(image)}
            placeholder={isContainer ? '1' : 'Image size'}
            hint={isContainer ? 'Holds the changes to the image.' : undefined}
            {...bind('disk')}
          />
          {!isContainer && (
            <SelectField
              label="Storage class"
              placeholder="Local"
              options={[
                { value: 'shared', label: 'Shared' },
                { value: 'rbd', label: 'Ceph RBD' },
              ]}
              {...bind('volumeClass')}
            />
          )}
          {(isContainer || !values.volumeClass) && <PoolField {...bind('pool')} />}
        </FieldRow>
      )}
      {included ? (
        <p className="muted">The image brings {plural(included, 'data disk')}. You can add more afterwards.</p>
      ) : (
        !isContainer && (
          <>
            {dataDisks.map((size, index) => (
              <div key={index} className="data-disk">
                <NumberField
                  label={`Data disk ${index + 1}`}
                  unit="GiB"
                  step="any"
                  min={0.001}
                  required
                  value={size}
                  onChange={(next) => set({ dataDisks: dataDisks.with(index, next) })}
                />
                <Button
                  variant="ghost"
                  icon={X}
                  aria-label={`Remove data disk ${index + 1}`}
                  onClick={() => set({ dataDisks: dataDisks.toSpliced(index, 1) })}
                />
              </div>
            ))}
            <div className="row">
              <Button
                small
                icon={Plus}
                permission="vmc.volume.create"
                disabled={dataDisks.length >= MAX_DATA_DISKS}
                onClick={() => set({ dataDisks: [...dataDisks, 10] })}
              >
                Add data disk
              </Button>
              <small>A blank volume that is created and deleted with the VM.</small>
            </div>
          </>
        )
      )}
      {isos.length > 0 && (
        <SelectField
          label={isIso(image) ? 'Second ISO' : 'ISO'}
          placeholder="None"
          hint="Such as a CD with drivers."
          options={isos}
          {...bind('secondIso')}
        />
      )}
    </Card>
  );
}

export function NetworkCard({
  project,
  form: { values, bind, set },
  isContainer,
}: CardProps & { isContainer: boolean }) {
  const pools = names(useQuery(poolsQuery(project)).data);
  const lans = names(useQuery(offeredBridgesQuery(project)).data);
  return (
    <Card title={isContainer ? 'Network' : 'Network and access'}>
      <FieldRow>
        <NetworkField
          project={project}
          placeholder="Shared network"
          value={values.network}
          onChange={(network) => set({ network, ...(lans.includes(network) && { ipPool: '' }) })}
        />
        {pools.length > 0 && !lans.includes(values.network) && (
          <SelectField
            label="Floating IP"
            placeholder="None"
            options={pools.map((value) => ({ value, label: `Allocate from ${value}` }))}
            {...bind('ipPool')}
          />
        )}
      </FieldRow>
      <FieldRow>
        <TextField label="IPv4 address" placeholder="Automatic" {...bind('address')} />
        <TextField label="MAC address" placeholder="Automatic" {...bind('mac')} />
      </FieldRow>
      <CheckboxGroup
        label="Security groups"
        required={GROUP_REQUIRED}
        options={useSecurityGroups(project)}
        {...bind('securityGroups')}
      />
      {!isContainer && (
        <>
          {' '}
          <TextArea
            label="SSH public keys"
            rows={2}
            placeholder="ssh-ed25519 AAAA…"
            hint="One per line. The keys of your profile are filled in."
            {...bind('sshKeys')}
          />
          <TextField
            label="Initial password"
            placeholder="None"
            disabled={!!values.userData}
            hint={
              values.userData
                ? 'Not applied: set it in your user data instead.'
                : 'For the default user of an image with cloud-init. Programs in the guest can read it, so change it there.'
            }
            {...bind('password')}
          />
        </>
      )}
    </Card>
  );
}
