import { useQuery } from '@tanstack/react-query';
import { CircleCheck, CircleX } from 'lucide-react';
import { unwrap, vmc, type Vmc } from '../../api/client';
import { Badge, Message, Notice } from '../../kit';
import { sentence } from '../../lib/format';
import { about, type Vm } from './vm';
import './vms.css';

export function useExplanation(vm: Vm) {
  return useQuery({
    queryKey: ['vm', vm.id, 'explain'],
    queryFn: () => unwrap(vmc.GET('/v1/projects/{project}/vms/{vm}/explain', about(vm))),
  });
}

/** The scheduler's verdict on each node. */
export function Placement({ explanation: { nodes, quota } }: { explanation: Vmc['Explanation'] }) {
  return (
    <>
      {quota && (
        <Notice tone="danger" title="Over quota">
          <Message text={sentence(quota)} />
        </Notice>
      )}
      {nodes.length === 0 && <p className="muted">The cluster has no compute nodes.</p>}
      <ul className="placement" aria-label="Nodes" tabIndex={0}>
        {nodes.map(({ node, fits, current, reasons }) => (
          <li key={node} className={fits ? 'success' : 'danger'}>
            {fits ? <CircleCheck size={16} aria-hidden /> : <CircleX size={16} aria-hidden />}
            <div>
              <strong>{node}</strong> {current && <Badge>current</Badge>}
              <p className="muted">
                {fits ? 'Can take this VM.' : <Message text={(reasons ?? []).map(sentence).join(' ')} />}
              </p>
            </div>
          </li>
        ))}
      </ul>
    </>
  );
}
