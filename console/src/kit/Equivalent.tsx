import { useState } from 'react';
import { CopyButton } from './content';

export interface EquivalentProps {
  /** Built with `cli` of lib/command. */
  cli?: string;
  /** Built with `terraform` of lib/command. */
  terraform?: string;
}

/** The CLI command and the Terraform block that do what a form does. */
export function Equivalent({ cli, terraform }: EquivalentProps) {
  const [chosen, setChosen] = useState('CLI');
  const forms = Object.entries({ CLI: cli, Terraform: terraform }).filter(
    (form): form is [string, string] => !!form[1],
  );
  const shown = forms.find(([name]) => name === chosen) ?? forms[0];
  if (!shown) return null;
  return (
    <div className="equivalent" role="group" aria-label="Equivalent command">
      <div className="equivalent-bar">
        {forms.map(([name]) => (
          <button key={name} type="button" aria-pressed={name === shown[0]} onClick={() => setChosen(name)}>
            {name}
          </button>
        ))}
        <CopyButton text={shown[1]} label={`Copy ${shown[0]}`} />
      </div>
      {forms.map(([name, text]) => (
        <pre key={name} data-equivalent={name.toLowerCase()} hidden={name !== shown[0]}>
          {/* An option must not wrap at its hyphens. */}
          {text.split(/(?<= )(--[\w-]+)/).map((part, index) => (index % 2 ? <span key={index}>{part}</span> : part))}
        </pre>
      ))}
    </div>
  );
}
