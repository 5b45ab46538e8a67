// A cluster that was started without an address runs no Kindling, so it can have no other machines.
import { useQuery } from '@tanstack/react-query';
import { Laptop } from 'lucide-react';
import { isKind } from '../../api/errors';
import { Card, EmptyState, Message } from '../../kit';
import { machinesQuery } from '../shared';

export const useIsStandalone = () => isKind(useQuery(machinesQuery).error, 'not_found');

export function Standalone({ consequence }: { consequence: string }) {
  return (
    <Card>
      <EmptyState
        icon={Laptop}
        title="This cluster runs on one machine"
        description={<Message text={`${consequence} needs a cluster that was started with \`hearth up --address\`.`} />}
      />
    </Card>
  );
}
