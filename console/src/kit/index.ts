// The components and hooks that pages are made of.
export { Link } from '@tanstack/react-router';
export * from './actions';
export * from './Button';
export * from './ConfirmDialog';
export * from './content';
export { Dialog, openDialog } from './Dialog';
export * from './Equivalent';
export * from './fields';
export * from './Form';
export * from './Page';
export * from './permissions';
export { useGo, useParam, useProject, useSearchParam } from './routing';
export * from './states';
export * from './Table';
export { toast } from './toast';
export * from './useLeaveGuard';
