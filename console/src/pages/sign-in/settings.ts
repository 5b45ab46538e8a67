// The sign-in settings are one resource, which several cards show and edit.
import { useQuery } from '@tanstack/react-query';
import { aegis, unwrap, type Aegis } from '../../api/client';
import { ifMatch } from '../../api/versions';

export const permission = 'iam.provider.set';

export const readSettings = () => aegis.GET('/v1/sign-in-settings');

export const saveSettings = (current: Aegis['SignInSettings'], changes: Aegis['SignInSettingsUpdate']) =>
  aegis.PATCH('/v1/sign-in-settings', { headers: ifMatch(current), body: changes });

export const useSignInSettings = () =>
  useQuery({ queryKey: ['sign-in-settings'], queryFn: () => unwrap(readSettings()) });
