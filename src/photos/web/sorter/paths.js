// File names and paths, with `/` as the separator.

const RAW_EXTENSIONS =
  "3fr|arw|cr[23w]|dcr|dng|erf|fff|iiq|kdc|mef|mos|mrw|nef|nrw|orf|pef|raf|raw|rw[2l]|sr[2fw]|x3f";
const RAW_PATH = new RegExp(`\\.(${RAW_EXTENSIONS})$`, "i");

export const isRaw = (path) => RAW_PATH.test(path);

export const isSidecar = (path) => /\.(xmp|aae)$/i.test(path);

export const baseName = (path) => path.slice(path.lastIndexOf("/") + 1);

export const stripExtension = (path) => path.replace(/\.[^./]*$/, "");

/** Returns a file name that is valid on Linux, Windows and macOS. */
export const portableName = (name) =>
  name
    .replace(/[/\\:*?"<>|\p{Cc}]/gu, "_")
    .replace(/^[. ]+|[. ]+$/g, "")
    .replace(/^((aux|con|nul|prn|com\d|lpt\d)(\..*)?)?$/i, "$&_");
