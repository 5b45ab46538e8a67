// Turns the pieces of a container's output into text.

/** The browser lays out all of the text at each change, so only its end is kept. */
export const MAX_OUTPUT_CHARACTERS = 256 * 1024;

/** The escape sequences for colors and cursor movement. */
// eslint-disable-next-line no-control-regex
const TERMINAL_SEQUENCE = /\x1b\[[0-?]*[ -/]*[@-~]/g;

interface Piece {
  chunks: { is_stderr: boolean; data_base64: string }[];
  has_gap: boolean;
}

export class OutputText {
  /** Whether earlier output is missing. */
  isPartial = false;
  private received = '';
  // A character may be split between two chunks of its stream.
  private readonly stdout = new TextDecoder();
  private readonly stderr = new TextDecoder();

  append({ chunks, has_gap }: Piece) {
    if (has_gap) this.received = '';
    for (const { is_stderr, data_base64 } of chunks) {
      const bytes = Uint8Array.from(atob(data_base64), (character) => character.charCodeAt(0));
      this.received += (is_stderr ? this.stderr : this.stdout).decode(bytes, { stream: true });
    }
    this.isPartial ||= has_gap || this.received.length > MAX_OUTPUT_CHARACTERS;
    this.received = this.received.slice(-MAX_OUTPUT_CHARACTERS);
  }

  get text() {
    return this.received.replace(TERMINAL_SEQUENCE, '');
  }
}
