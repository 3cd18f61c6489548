// Asks the member to show an object of a Kubernetes API server, with the viewer of kvctl.

import * as api from './api.js';

/** Makes the marks of hidden values differ from page to page, so that they do not help to guess a value. */
const SALT = crypto.getRandomValues(new Uint32Array(1))[0];

/** Returns false if a value is certainly no object, in any encoding. */
export function mayBeObject(bytes) {
  const text = new TextDecoder('latin1').decode(bytes);
  return /^(\0k8s|k8s\0|k8s:enc:)/.test(text) || (text.includes('apiVersion') && text.includes('kind'));
}

/** Returns { yaml, title, is_secret } for a value of an API server, and null for any other value. */
export async function kubernetesObject(bytes, showsSecrets = false) {
  if (!mayBeObject(bytes)) return null;
  return (await api.post(`v1/view?salt=${SALT}&show_secrets=${showsSecrets}`, bytes)).object;
}
