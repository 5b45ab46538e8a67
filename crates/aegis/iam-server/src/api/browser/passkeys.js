// Passkeys in the browser (Web Authentication Level 3). A form with data-passkey asks the device when it is sent, and takes the
// answer along in its fields. Without passkeys in the browser, such forms stay hidden.
"use strict";

const bytes = (text) =>
  Uint8Array.from(atob(text.replaceAll("-", "+").replaceAll("_", "/")), (letter) => letter.charCodeAt(0));

const text = (buffer) =>
  btoa(String.fromCharCode(...new Uint8Array(buffer ?? [])))
    .replaceAll("+", "-")
    .replaceAll("/", "_")
    .replaceAll("=", "");

async function make({ challenge, user, name, known, algorithms }) {
  const type = "public-key";
  const made = await navigator.credentials.create({
    publicKey: {
      challenge: bytes(challenge),
      rp: { id: location.hostname, name: "Hearth" },
      user: { id: bytes(user), name, displayName: name },
      pubKeyCredParams: algorithms.split(" ").map((alg) => ({ type, alg: Number(alg) })),
      authenticatorSelection: { residentKey: "required", userVerification: "required" },
      excludeCredentials: known.split(" ").filter(Boolean).map((id) => ({ type, id: bytes(id) })),
    },
  });
  return { client_data: made.response.clientDataJSON, device_data: made.response.getAuthenticatorData() };
}

async function show({ challenge }) {
  const shown = await navigator.credentials.get({
    publicKey: { challenge: bytes(challenge), rpId: location.hostname, userVerification: "required" },
  });
  const { clientDataJSON, authenticatorData, signature, userHandle } = shown.response;
  return {
    id: shown.rawId,
    user: userHandle,
    client_data: clientDataJSON,
    device_data: authenticatorData,
    signature,
  };
}

for (const form of document.querySelectorAll("form[data-passkey]")) {
  form.hidden = !window.PublicKeyCredential;
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    try {
      const answer = await (form.dataset.passkey === "make" ? make : show)(form.dataset);
      for (const [field, value] of Object.entries(answer)) form.elements.namedItem(field).value = text(value);
      // The checkbox "Remember me" is in the password form, and also applies to a passkey.
      const remember = document.querySelector(".remember input:checked");
      if (remember) form.append(Object.assign(remember.cloneNode(), { type: "hidden" }));
      form.submit();
    } catch (error) {
      form.querySelector("output").textContent = `Passkey error: ${error.message}`;
    }
  });
}
