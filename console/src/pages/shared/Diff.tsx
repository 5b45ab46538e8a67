/** Lines that start with `-` are removed, and those with `+` are added. */
export function Diff({ lines }: { lines: string[] }) {
  return (
    <div className="diff mono">
      {lines.map((line, index) => (
        <div key={index} className={line.startsWith('+') ? 'added' : 'removed'}>
          {line}
        </div>
      ))}
    </div>
  );
}
