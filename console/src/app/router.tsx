import { createRootRoute, createRoute, createRouter, lazyRouteComponent } from '@tanstack/react-router';
import type { FunctionComponent } from 'react';
import { EmptyState, ErrorState, LinkButton, Loading, Page } from '../kit';
import { pages } from './areas';
import { Layout } from './Layout';

const root = createRootRoute({ component: Layout });

const routes = pages.map(({ path, load }) =>
  createRoute({
    getParentRoute: () => root,
    path,
    component: lazyRouteComponent(async () => ({ default: (await load()) as FunctionComponent })),
    // A form or a selection must not carry over to another project or resource.
    remountDeps: ({ params }) => params,
  }),
);

export const router = createRouter({
  routeTree: root.addChildren(routes),
  basepath: '/console',
  defaultPreload: 'intent',
  // Query parameters are plain strings, not JSON.
  parseSearch: (text) => Object.fromEntries(new URLSearchParams(text)),
  stringifySearch: (search) => {
    const text = new URLSearchParams(
      Object.entries(search as Record<string, string>).filter(([, value]) => value),
    ).toString();
    return text && `?${text}`;
  },
  defaultPendingComponent: () => <Loading />,
  defaultErrorComponent: ({ error }) => <ErrorState error={error} retry={() => location.reload()} />,
  defaultNotFoundComponent: () => (
    <Page title="Page not found">
      <EmptyState
        title="There is no page at this address"
        action={<LinkButton to="/">Go to the overview</LinkButton>}
      />
    </Page>
  ),
});
