// Builds elements from Markdown tokens. Nothing is parsed as HTML.
import type { MarkedToken, Token } from 'marked';
import { createElement, type ReactNode } from 'react';
import { CodeBlock, Link } from '../../kit';
import { anchorOf } from './manual';

/** A link to a file outside the manual stays text. */
function Reference({ href, page, children }: { href: string; page: string; children: ReactNode }) {
  const { protocol, pathname, hash } = new URL(href, `file:///docs/${page}.md`);
  if (protocol === 'https:')
    return (
      <a href={href} target="_blank" rel="noreferrer">
        {children}
      </a>
    );
  const target = /^\/docs\/(.+)\.md$/.exec(pathname)?.[1];
  return target ? (
    <Link to={`/docs/${target}` as string} hash={hash.slice(1)}>
      {children}
    </Link>
  ) : (
    children
  );
}

function Element({ token, page }: { token: MarkedToken; page: string }) {
  const inside = ({ tokens }: { tokens?: Token[] }) => tokens && <Markdown tokens={tokens} page={page} />;
  const each = (tag: string, items: { tokens: Token[] }[]) =>
    items.map((item, key) => createElement(tag, { key }, inside(item)));
  switch (token.type) {
    case 'heading':
      return createElement(`h${token.depth}`, { id: anchorOf(token.text) }, inside(token));
    case 'paragraph':
      return <p>{inside(token)}</p>;
    case 'blockquote':
    case 'em':
    case 'strong':
      return createElement(token.type, null, inside(token));
    case 'list':
      return token.ordered ? (
        <ol start={Number(token.start)}>{each('li', token.items)}</ol>
      ) : (
        <ul>{each('li', token.items)}</ul>
      );
    case 'table':
      return (
        <div className="table table-frame" tabIndex={0}>
          <table>
            <thead>
              <tr>{each('th', token.header)}</tr>
            </thead>
            <tbody>
              {token.rows.map((row, index) => (
                <tr key={index}>{each('td', row)}</tr>
              ))}
            </tbody>
          </table>
        </div>
      );
    case 'code':
      return <CodeBlock text={token.text} />;
    case 'codespan':
      return <code>{token.text}</code>;
    case 'link':
      return (
        <Reference href={token.href} page={page}>
          {inside(token)}
        </Reference>
      );
    case 'text':
      return inside(token) ?? token.text;
    case 'escape':
      return token.text;
    case 'checkbox':
      return token.checked ? '☑ ' : '☐ ';
    case 'def':
    case 'image':
      return null;
    default:
      return token.raw.startsWith('<!--') ? null : token.raw;
  }
}

export const Markdown = ({ tokens, page }: { tokens: Token[]; page: string }) =>
  tokens.map((token, index) => <Element key={index} token={token as MarkedToken} page={page} />);
