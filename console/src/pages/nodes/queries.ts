import { listAll, vmc } from '../../api/client';

export const poolsQuery = (node: string) => ({
  queryKey: ['node-pools', node],
  queryFn: () => listAll((query) => vmc.GET('/v1/nodes/{node}/pools', { params: { path: { node }, query } })),
});
