// swift-tools-version:5.9
import PackageDescription

#if os(Linux)
let library = Target.systemLibrary(name: "RoostSDKFFI")
let linkerSettings = [LinkerSetting.linkedLibrary("roost_sdk_ffi")]
#else
let library = Target.binaryTarget(name: "RoostSDKFFI", path: "RoostSDKFFI.xcframework")
let linkerSettings = [LinkerSetting.linkedFramework("Security")]
#endif

let package = Package(
    name: "RoostSDK",
    platforms: [.iOS(.v15), .macOS(.v12)],
    products: [.library(name: "RoostSDK", targets: ["RoostSDK"])],
    targets: [
        library,
        .target(name: "RoostSDK", dependencies: ["RoostSDKFFI"], linkerSettings: linkerSettings),
    ]
)
