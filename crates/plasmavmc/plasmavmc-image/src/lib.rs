//! Recognises, unpacks and converts disk images.
