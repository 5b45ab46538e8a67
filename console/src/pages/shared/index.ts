// What the resource pages have in common, beyond the kit.
import './pages.css';

export * from './content';
export * from './dialogs';
export * from './Diff';
export * from './download';
export * from './fields';
export * from './queries';
export * from './settings';
export * from './text';
export * from './usePaged';
export * from './useTransfer';
