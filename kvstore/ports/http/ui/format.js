// Numbers as people read them. What is not known is a dash.

const known = (format) => (value) => (value === null || value === undefined ? "–" : format(value));
const rounded = (value) => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });

export const count = known(rounded);
export const milliseconds = known((ms) => `${rounded(ms)} ms`);
export const plural = (number, noun) => `${count(number)} ${number === 1 ? noun : `${noun.replace(/ry$/, "rie")}s`}`;
export const clock = (date) => date.toLocaleTimeString("en-GB");

/** Only all is 100 %, and only none is 0 %. */
export function percent(part, whole) {
  if (!whole) return "–";
  const tenths = Math.round((1000 * part) / whole);
  if (tenths === 1000 && part < whole) return "> 99.9 %";
  return tenths === 0 && part > 0 ? "< 0.1 %" : `${tenths / 10} %`;
}

export const size = known((bytes) => {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${rounded(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
});

export const duration = known((ms) => {
  const s = Math.max(0, Math.round(ms / 1000));
  if (s < 60) return `${rounded(Math.max(0, ms) / 1000)} s`;
  if (s < 3600) return `${Math.floor(s / 60)} min ${s % 60} s`;
  if (s < 86_400) return `${Math.floor(s / 3600)} h ${Math.floor((s % 3600) / 60)} min`;
  return `${count(Math.floor(s / 86_400))} d ${Math.floor((s % 86_400) / 3600)} h`;
});
