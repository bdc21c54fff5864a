// How a launch has ended, for its last page and for its report.

import { bytes, plural } from "./format.js";

export const OUTCOMES = {
  finished: { tone: "good", glyph: "✓" },
  interrupted: { tone: "warn", glyph: "○" },
  failed: { tone: "bad", glyph: "✕" },
};

/** The name and size of each fetched file, and a last row for those that are not listed. */
export function fileRows({ files, omitted_files: omitted }) {
  if (!files.length) return [["No file was fetched.", ""]];
  return [...files.map(({ name, size_bytes: size }) => [name, bytes(size)]), ...(omitted ? [[`and ${plural(omitted, "more file")}`, ""]] : [])];
}
