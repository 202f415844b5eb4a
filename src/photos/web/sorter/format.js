// Formatting of numbers for the user.

export const formatNumber = (value) => value.toLocaleString("en");

export const plural = (count, noun) => `${formatNumber(count)} ${noun}${count === 1 ? "" : "s"}`;

export function describeConfidence(confidence) {
  if (confidence >= 0.9) return "sure";
  return confidence >= 0.5 ? "likely" : "perhaps";
}
