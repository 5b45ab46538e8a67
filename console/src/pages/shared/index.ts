// What the resource pages have in common, beyond the kit.
import './pages.css';

export * from './content';
export * from './dialogs';
export * from './Diff';
export * from './download';
export * from './fields';
export * from './labelActions';
export * from './LabelsDialog';
export * from './queries';
export * from './settings';
export * from './text';
export * from './usage';
export * from './UsageCard';
export * from './usePaged';
export * from './useTransfer';
